"""Sends events through the real relay and real brokers, and has a package decode what arrives."""

import json
import threading
from base64 import b64decode, b64encode
from contextlib import ExitStack
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import Request as HttpRequest
from urllib.request import urlopen

from . import brokers
from .cases import compare, is_large, read_events
from .language import Json, Program
from .processes import Failure, find_free_port, is_listening
from .report import Report, expect
from .round_trips import serve
from .stores import FEED_TOKEN, Servers
from .webhooks import KEY, Request, sign_again

ID = "01020304-0506-4708-890a-0b0c0d0e0f01"
ENCODINGS = ["plain", "cloudevents-binary", "cloudevents-structured"]


def _list_events() -> list[Json]:
    """Each has its payload as bytes, so that the comparison is exact."""
    events = []
    for given in (read_events("valid") | read_events("received")).values():
        event = {name: str(given[name]) for name in ("key", "topic", "type")}
        default = "application/json" if "json" in given else "application/octet-stream"
        text = b64encode(json.dumps(given.get("json")).encode()).decode()
        event.update(
            content_type=given.get("contentType", default), base64=given.get("base64", text)
        )
        if not is_large(given):
            events.append(event | {"headers": given.get("headers", {})})
    return events


def _read_feed(port: int, path: str) -> bytes:
    headers = {"authorization": f"Bearer {FEED_TOKEN}"}
    with urlopen(HttpRequest(f"http://127.0.0.1:{port}/feed{path}", headers=headers)) as response:
        return bytes(response.read())


class Recording:
    """It records at its first use, once for all languages."""

    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._lock = threading.Lock()
        self.events: dict[str, Json] = {}
        self.messages: dict[str, list[Json]] = {}

    def complete(self) -> None:
        with self._lock, ExitStack() as stack:
            if self.events and not self.messages:
                raise Failure("the recording has failed for another language")
            if not self.messages:
                self.messages = self._record(stack)

    def _record(self, stack: ExitStack) -> dict[str, list[Json]]:
        store, events = self._servers.create("postgres").init(), _list_events()
        self.events = dict(zip(store.append(events), events, strict=True))
        requests: list[Json] = []
        sinks = {"webhook": [_catch_webhooks(stack, requests)] * len(ENCODINGS)}
        for name in brokers.NAMES:
            if not brokers.explain_absence(name):
                sinks[name] = stack.enter_context(
                    brokers.start_broker(name, len(ENCODINGS), store.folder)
                )
        for group in sinks.values():
            group[:] = [
                {"name": how, "encoding": how} | one
                for one, how in zip(group, ENCODINGS, strict=True)
            ]
        port = find_free_port()
        all_sinks = [one for group in sinks.values() for one in group]
        relay = stack.enter_context(store.start_relay(*all_sinks, feed_port=port))
        relay.wait_until("the webhooks", lambda: len(requests) >= len(ENCODINGS) * len(events))
        relay.wait_until("the feed", lambda: is_listening(port))
        del sinks["webhook"]
        found = {
            name: brokers.call_client("read", group, store.folder, len(events))
            for name, group in sinks.items()
        }
        token = json.loads(_read_feed(port, ""))["token"]
        lines = _read_feed(port, f"/events?token={token}&partition=0&cursor=_first").splitlines()
        texts = [line.removeprefix(b'{"data":')[:-1] for line in lines[:-1]]
        for text in texts:
            attributes = json.loads(text.partition(b',"data')[0] + b"}")
            self.events[attributes["id"]]["time"] = attributes["time"]
        feed = [{"base64": b64encode(text).decode()} for text in texts]
        return found | {"webhook": requests, "feed": feed}


def _catch_webhooks(stack: ExitStack, requests: list[Json]) -> Json:
    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            # As nginx does, it drops the other names.
            pairs = [(name.lower(), value) for name, value in self.headers.items()]
            headers = {name: value for name, value in pairs if name.replace("-", "").isalnum()}
            body = self.rfile.read(int(headers["content-length"]))
            self.send_response_only(204)
            self.end_headers()
            requests.append({"headers": headers, "base64": b64encode(body).decode()})

    ThreadingHTTPServer.request_queue_size = 128
    port = stack.enter_context(serve(ThreadingHTTPServer(("127.0.0.1", 0), Receiver)))
    url = f"http://127.0.0.1:{port}/"
    return {"kind": "webhook", "url": url, "allow_private": True, "signing_keys": [KEY]}


def _check_message(program: Program, transport: str, message: Json, events: dict[str, Json]) -> str:
    if transport == "webhook":
        request = sign_again(Request(message["headers"], b64decode(message["base64"])))
        message = message | {"headers": request.headers, "keys": [KEY]}
    [seen] = program.require(op="decode", transport=transport, **message)
    event = events[seen["id"]]
    headers = {name.lower(): value for name, value in event["headers"].items()}
    compare(
        seen, event | {"id": seen["id"], "contentType": event["content_type"], "headers": headers}
    )
    expect("time", datetime.fromisoformat(seen["time"]), datetime.fromisoformat(event["time"]))
    return str(seen["id"])


def _build_message(transport: str, changes: dict[str, str | None]) -> Json:
    """Returns a valid message but for the changed fields. None removes a field."""
    valid = {"id": ID, "key": "order-7", "topic": "orders", "type": "T"}
    fields = {name: text for name, text in (valid | changes).items() if text is not None}
    prefix = "" if transport == "redis" else "postrider-"
    headers = {prefix + name: text for name, text in fields.items()}
    headers |= {"content-type": "a/b", "nats-msg-id": fields["id"]}
    body = b"%%%%"
    if transport == "feed":
        others = {"subject": fields["key"], "datacontenttype": "a/b", "data": 1}
        body = json.dumps(fields | others).encode()
    if transport == "webhook":
        headers |= {"webhook-id": ID, "webhook-timestamp": ""}
        headers = sign_again(Request(headers, body)).headers
    message = {"id": fields["id"], "key": fields["key"], "type": "T", "contentType": "a/b"}
    return message | {"headers": headers, "base64": b64encode(body).decode(), "keys": [KEY]}


def _check_refusals(program: Program, transport: str) -> None:
    def expect_refusal(message: Json, *words: str) -> None:
        answer = program.ask(op="decode", transport=transport, **message)
        expect(f"error in {answer!r:.500}", answer.get("error"), "message.invalid")
        missing = [one for one in words if one not in answer["message"]]
        expect(f"words that {answer!r:.500} lacks", missing, [])

    valid = _build_message(transport, {})
    expect("id", program.require(op="decode", transport=transport, **valid)[0]["id"], ID)
    damage: list[tuple[str, str | None]] = [("time", "soon"), ("headers", "{")]
    damage += [("headers", "[" * 5000)]
    if transport == "sqs":
        damage += [("attributes", "{"), ("body", "base64")]
    # A verifier also accepts other senders of Standard Webhooks, if they have the key.
    if transport != "webhook":
        damage += [("topic", None), ("id", "seven")]
        problem = "cannot read its content" if transport == "feed" else "it lacks its topic"
        expect_refusal(valid | {"headers": {}, "base64": ""}, problem)
    for part, text in damage:
        message = _build_message(transport, {part: text})
        problem = f"cannot read its {part}" if text else f"it lacks its {part}"
        expect_refusal(message, problem, f"id {message['id']}", "key order-7")


def check_decoders(report: Report, prefix: str, program: Program, recording: Recording) -> None:
    recording.complete()
    for transport in [*brokers.NAMES, "webhook", "feed"]:
        with report.case(f"{prefix}/{transport} names a damaged message and its damage"):
            _check_refusals(program, transport)
        if transport not in recording.messages:
            report.skip(f"{prefix}/{transport}", str(brokers.explain_absence(transport)))
            continue
        with report.case(f"{prefix}/{transport}"):
            messages = recording.messages[transport]
            ids = {_check_message(program, transport, one, recording.events) for one in messages}
            expect("events", ids, set(recording.events))
    foreign = {
        "id": ID,
        "key": "k",
        "type": "T",
        "contentType": "a/b",
    }
    for transport in [*brokers.NAMES, "feed"]:
        with report.case(f"{prefix}/{transport} refuses another sender's message"):
            answer = program.ask(
                op="decode", transport=transport, headers={"a": "b"}, base64="e30=", **foreign
            )
            expect(f"error in {answer!r:.500}", answer.get("error"), "message.invalid")
