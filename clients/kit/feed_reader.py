"""Has a package read a feed that fails in each documented way."""

import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit
from uuid import UUID

from .processes import run
from .report import expect
from .round_trips import serve
from .transactions import Session


class Turn(NamedTuple):
    """The cursor that the reader must send, and the answer."""

    cursor: str
    status: int
    body: str = "{}"
    last: str = ""
    # Another reader saves this cursor while the request is under way.
    rival: str = ""
    # The request must be an acknowledgement.
    is_ack: bool = False


def _list(*items: tuple[str, int]) -> str:
    """The event number 0 makes the handler throw, and 9 stands for a damaged row."""
    fixed = {"subject": "k", "topic": "t", "datacontenttype": "application/json", "data": 0}
    return json.dumps(
        [
            {
                "id": cursor,
                "eventid": str(UUID(int=number)),
                "type": {0: "Stop", 9: "postrider.malformed"}.get(number, "T"),
                **fixed,
            }
            for cursor, number in items
        ],
        separators=(",", ":"),
    )


def _play(
    session: Session, turns: list[Turn], restart: bool = False, topic: str = "t", **once: object
) -> object:
    """Returns the numbers of the handled events and what the hook saw, or the error's code."""
    cursors: list[str] = []

    class Feed(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            query = parse_qs(url.query, keep_blank_values=True)
            turn = turns[len(cursors)] if turns[len(cursors) :] else Turn("", 400)
            wanted = (
                ("POST", "/feed/ack", None)
                if turn.is_ack
                else ("GET", "/feed/cloudevents", [topic])
            )
            given = self.command, url.path, query.get("topic")
            is_right = given == wanted and self.headers["authorization"] == "Bearer secret"
            cursors.append(
                query["cursor" if turn.is_ack else "lastEventId"][0] if is_right else self.path
            )
            turn = turn if is_right else Turn("", 400)
            if turn.rival:
                session.store.execute(
                    f"UPDATE postrider_inbox_cursor SET feed_cursor = '{turn.rival}'"
                    " WHERE consumer = 'c'"
                )
            self.send_response_only(turn.status)
            self.send_header("content-length", str(len(turn.body)))
            self.send_header("connection", "close")
            if any(one.is_ack for one in turns):
                self.send_header("postrider-keep-cursor", "true")
            if turn.last:
                self.send_header("postrider-cursor", turn.last)
            self.end_headers()
            self.wfile.write(turn.body.encode())

        do_POST = do_GET

    with serve(ThreadingHTTPServer(("127.0.0.1", 0), Feed)) as port:
        feed = {
            "url": f"http://127.0.0.1:{port}/feed/?topic={topic}",
            "token": "secret",
            "restart": restart,
        }
        answer = session.program.ask(
            **session.build_request(
                steps=once.pop("steps", []), once={"consumer": "c", "feed": feed} | once
            )
        )
    expect(f"cursors of the requests ({answer!r:.1500})", cursors, [turn.cursor for turn in turns])
    return answer.get("error") or [id if " " in id else UUID(id).int for id in answer["results"]]


def install_inbox(session: Session) -> None:
    store = session.store
    script = run(["postrider", "init", "--sql", "--inbox", "--database", store.db["kind"]])
    if store.db["kind"] == "postgres":
        store.query(script)
    else:
        store.execute(f"\n{script}")


def check_feed_reader(session: Session) -> None:
    install_inbox(session)
    turns = [
        Turn("", 500),
        Turn("", 200, _list(("a", 1), ("b", 2))[:-1]),
        Turn("", 200, _list(("a", 1), ("b", 2)), last="c +/="),
        Turn("c +/=", 503, '{"code":"no_match_yet","cursor":"d"}'),
        Turn("d", 200, _list(("e", 3)), rival="f"),
        Turn("f", 200, _list(("g", 2), ("h", 4), ("i", 0))),
    ]
    expect("handled events", _play(session, turns), [1, 2, 4])
    # A full install keeps the ids and the cursor.
    session.store.init()
    expect("error", _play(session, [Turn("h", 401)]), "reader.refused")
    expect("error", _play(session, [Turn("h", 410)]), "reader.gone")
    turns = [Turn("h", 410), Turn("", 200, _list(("j", 1), ("k", 5), ("l", 0)))]
    expect("handled events", _play(session, turns, restart=True), [5])


def check_filters(session: Session) -> None:
    """The cursor that an earlier release saved goes to the first filter."""
    session.store.execute("INSERT INTO postrider_inbox_cursor VALUES ('old', 'a')")
    plays = [("t", "a", "b"), ("u", "", "c"), ("t", "b", "d"), ("u", "c", "e")]
    for number, (topic, before, after) in enumerate(plays, 1):
        turns = [Turn(before, 200, _list((after, number), ("z", 0)))]
        expect("handled events", _play(session, turns, topic=topic, consumer="old"), [number])


def check_acknowledgements(session: Session) -> None:
    turns = [
        Turn("", 200, _list(("a", 1))),
        Turn("a", 503, is_ack=True),
        Turn("a", 200, "[]"),
        Turn("a", 204, "", is_ack=True),
        Turn("a", 200, "[]"),
        Turn("a", 200, _list(("b", 0))),
    ]
    expect("handled events", _play(session, turns, consumer="kept"), [1])


def check_hook(session: Session) -> None:
    def describe(number: int, cursor: str, code: str) -> str:
        return f"event {UUID(int=number)} (key k, topic t, cursor {cursor}) {code}"

    def play(turns: list[Turn], *hook: str) -> object:
        return _play(session, turns, consumer="hook", hook=hook)

    turns = [Turn("", 200, _list(("a", 0)))]
    expect("the hook's calls", play(turns, "retry", "stop"), [describe(0, "a", "other")] * 2)
    turns = [Turn("", 200, _list(("a", 0), ("b", 9))), Turn("b", 401)]
    expect("error", play(turns, "skip"), "reader.refused")
    turns = [Turn("b", 200, _list(("c", 9), ("d", 0)))]
    expect("error", play(turns, "stop"), "message.invalid")
    expect("events without a hook", _play(session, turns, consumer="hook"), [9])


def check_committed_cursor(session: Session) -> None:
    """The handler commits each time, and then returns or throws."""
    steps = [{"do": "sql", "text": "COMMIT", "own": True}]
    turns = [Turn("", 200, _list(("a", 1), ("b", 0)))]
    expect("handled events", _play(session, turns, consumer="commits", steps=steps), [1])
    expect("error", _play(session, [Turn("a", 401)], consumer="commits"), "reader.refused")
