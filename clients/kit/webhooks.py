"""Catches requests of the real relay, and has a package verify them."""

import hmac
import secrets
from base64 import b64decode, b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from time import time as now
from typing import NamedTuple

from .cases import compare, complete, is_large, read_events
from .language import Json
from .report import Report, expect
from .round_trips import serve
from .stores import Store
from .transactions import Session

KEY, SECOND_KEY, WRONG_KEY = (
    "whsec_" + b64encode(secrets.token_bytes(32)).decode() for _ in range(3)
)


class Request(NamedTuple):
    headers: dict[str, str]
    body: bytes


def catch_requests(store: Store, count: int) -> dict[str, Request]:
    """Returns the requests by their event's id."""
    requests: dict[str, Request] = {}

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            headers = {name.lower(): value for name, value in self.headers.items()}
            body = self.rfile.read(int(headers.get("content-length", 0)))
            self.send_response_only(204)
            self.end_headers()
            requests[headers["webhook-id"]] = Request(headers, body)

    with serve(ThreadingHTTPServer(("127.0.0.1", 0), Receiver)) as port:
        sink = {"kind": "webhook", "url": f"http://127.0.0.1:{port}/events", "allow_private": True}
        with store.start_relay(sink | {"name": "kit", "signing_keys": [KEY, SECOND_KEY]}) as relay:
            relay.wait_until(f"{count} requests", lambda: len(requests) >= count)
    return requests


def sign_again(request: Request, seconds_later: int | None = 0) -> Request:
    """Signs for now and so many seconds, or for the request's own time."""
    own = request.headers["webhook-timestamp"]
    time = own if seconds_later is None else str(int(now()) + seconds_later)
    signed = f"{request.headers['webhook-id']}.{time}.".encode() + request.body
    digest = hmac.digest(b64decode(KEY.removeprefix("whsec_")), signed, "sha256")
    changed = {"webhook-timestamp": time, "webhook-signature": f"v1,{b64encode(digest).decode()}"}
    return Request(request.headers | changed, request.body)


def check_webhooks(report: Report, prefix: str, session: Session) -> None:
    def describe(request: Request, *keys: str) -> Json:
        body = b64encode(request.body).decode()
        return {"op": "verify", "keys": keys, "headers": request.headers, "base64": body}

    events = {name: event for name, event in read_events("valid").items() if not is_large(event)}
    [ids] = session.commit({"do": "appendAll", "events": list(events.values())})
    requests = catch_requests(session.store, len(ids))
    for (name, event), id in zip(events.items(), ids, strict=True):
        with report.case(f"{prefix}/{name}"):
            compare(session.program.require(**describe(requests[id], KEY))[0], event | {"id": id})

    with report.case(f"{prefix}/signs a request for a test as the relay does"):
        event = complete(
            {"key": "é +", "bytes": "\0\xff", "headers": {"tenant_id": "é %"}}, "signed"
        )
        [signed] = session.program.require(op="sign", keys=[KEY], event=event)
        names = {name.lower(): value for name, value in signed["headers"].items()}
        made = Request(names, b64decode(signed["base64"]))
        expect("request", made, sign_again(made, None))
        [seen] = session.program.require(**describe(made, KEY))
        compare(seen, event | {"id": names["webhook-id"]})

    headers, body = genuine = requests[ids[list(events).index("a binary payload")]]
    accepted = {
        "any key with any signature": describe(genuine, WRONG_KEY, SECOND_KEY),
        "a clock that is a minute ahead": describe(sign_again(genuine, 60), KEY),
    }
    for name, request in accepted.items():
        with report.case(f"{prefix}/accepts {name}"):
            expect("id", session.program.require(**request)[0]["id"], headers["webhook-id"])
    changed = {
        # Neither byte is UTF-8, so this finds a verifier that decodes the body first.
        "a changed body": Request(headers, body.replace(b"\xff", b"\xfd")),
        "a changed id": Request(headers | {"webhook-id": ids[0]}, body),
        "a malformed signature": Request(headers | {"webhook-signature": "v1 v1,% ,"}, body),
        "a malformed time": Request(headers | {"webhook-timestamp": "soon"}, body),
        "an old request": sign_again(genuine, -3600),
        "a request from the future": sign_again(genuine, 3600),
        "missing headers": Request({}, body),
    }
    refused = {name: describe(request, KEY) for name, request in changed.items()}
    for name, request in (refused | {"a wrong key": describe(genuine, WRONG_KEY)}).items():
        with report.case(f"{prefix}/refuses {name}"):
            answer = session.program.ask(**request)
            expect(f"error in {answer}", answer.get("error"), "webhook.signature")
