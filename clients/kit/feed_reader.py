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


def _list(*items: tuple[str, int]) -> str:
    """The event number 0 makes the handler throw."""
    fixed = {"subject": "k", "topic": "t", "datacontenttype": "application/json", "data": 0}
    return json.dumps(
        [
            {
                "id": cursor,
                "eventid": str(UUID(int=number)),
                "type": "T" if number else "Stop",
                **fixed,
            }
            for cursor, number in items
        ],
        separators=(",", ":"),
    )


def _play(session: Session, turns: list[Turn], restart: bool = False) -> object:
    """Returns the numbers of the handled events, or the error's code."""
    cursors: list[str] = []

    class Feed(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            query = parse_qs(url.query, keep_blank_values=True)
            given = url.path, query["topic"], self.headers["authorization"]
            is_right = given == ("/feed/cloudevents", ["t"], "Bearer secret")
            turn = turns[len(cursors)] if is_right and turns[len(cursors) :] else Turn("", 400)
            cursors.append(query["lastEventId"][0])
            if turn.rival:
                session.store.execute(
                    f"UPDATE postrider_inbox_cursor SET feed_cursor = '{turn.rival}'"
                )
            self.send_response_only(turn.status)
            self.send_header("content-length", str(len(turn.body)))
            self.send_header("connection", "close")
            if turn.last:
                self.send_header("postrider-cursor", turn.last)
            self.end_headers()
            self.wfile.write(turn.body.encode())

    with serve(ThreadingHTTPServer(("127.0.0.1", 0), Feed)) as port:
        feed = {
            "url": f"http://127.0.0.1:{port}/feed/?topic=t",
            "token": "secret",
            "restart": restart,
        }
        answer = session.program.ask(
            **session.build_request(steps=[], once={"consumer": "c", "feed": feed})
        )
    expect(f"cursors of the requests ({answer!r:.1500})", cursors, [turn.cursor for turn in turns])
    return answer.get("error") or [UUID(id).int for id in answer["results"]]


def _install_inbox(session: Session) -> None:
    store = session.store
    script = run(["postrider", "init", "--sql", "--inbox", "--database", store.db["kind"]])
    if store.db["kind"] == "postgres":
        store.query(script)
    else:
        store.execute(f"\n{script}")


def check_feed_reader(session: Session) -> None:
    _install_inbox(session)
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
