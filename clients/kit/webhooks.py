"""Catches requests of the real relay, and has a package verify them."""

import hmac
import secrets
from base64 import b64decode, b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from time import time as now
from typing import NamedTuple

from .cases import compare, complete, is_large, read_events
from .language import Json
from .processes import ROOT, run
from .report import Report, expect
from .round_trips import serve
from .stores import Store
from .transactions import Session

KEY, SECOND_KEY, WRONG_KEY = (
    "whsec_" + b64encode(secrets.token_bytes(32)).decode() for _ in range(3)
)
# The standard libraries of the other languages have no ed25519.
HAS_ED25519 = ("go", "java", "rust", "typescript")


class Request(NamedTuple):
    headers: dict[str, str]
    body: bytes


def catch_requests(store: Store, count: int, *more_keys: str) -> dict[str, Request]:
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
        keys = [KEY, SECOND_KEY, *more_keys]
        with store.start_relay(sink | {"name": "kit", "signing_keys": keys}) as relay:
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


def _create_key_pair(folder: Path) -> list[str]:
    """Runs the page's commands, which print the private key and then the public key."""
    page = (ROOT / "docs/sinks/webhook.md").read_text()
    script = page.partition("## Signing keys")[2].split("```")[1].removeprefix("sh")
    return run(["bash", "-ec", script], cwd=folder).split()


def _sign_with_ed25519(request: Request, seconds_later: int, folder: Path) -> Request:
    time = str(int(now()) + seconds_later)
    (folder / "signed").write_bytes(
        f"{request.headers['webhook-id']}.{time}.".encode() + request.body
    )
    script = "openssl pkeyutl -sign -rawin -inkey webhook.pem -in signed | openssl base64 -A"
    signature = run(["bash", "-c", script], cwd=folder).strip()
    changed = {"webhook-timestamp": time, "webhook-signature": f"v1a,% v1a,AAAA v1a,{signature}"}
    return Request(request.headers | changed, request.body)


def check_webhooks(report: Report, prefix: str, session: Session) -> None:
    def describe(request: Request, *keys: str) -> Json:
        body = b64encode(request.body).decode()
        return {"op": "verify", "keys": keys, "headers": request.headers, "base64": body}

    events = {name: event for name, event in read_events("valid").items() if not is_large(event)}
    [ids] = session.commit({"do": "appendAll", "events": list(events.values())})
    folder = session.store.folder
    _, wrong_public = _create_key_pair(folder)
    private, public = _create_key_pair(folder)
    requests = catch_requests(session.store, len(ids), private)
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
    has_ed25519 = prefix.partition("/")[0] in HAS_ED25519
    if has_ed25519:
        accepted["the relay's ed25519"] = describe(genuine, WRONG_KEY, wrong_public, public)
        accepted["OpenSSL's ed25519"] = describe(_sign_with_ed25519(genuine, 60, folder), public)
    with report.case(f"{prefix}/explains an ed25519 key that it cannot use"):
        for key in [private, "whpk_AAAA" if has_ed25519 else public]:
            message = session.program.ask(**describe(genuine, key)).get("message", "")
            expect(message, ("whpk_" if has_ed25519 else "has no ed25519") in message, True)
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
    if has_ed25519:
        changed["an old request"] = _sign_with_ed25519(genuine, -3600, folder)
        changed["a request from the future"] = _sign_with_ed25519(genuine, 3600, folder)
        refused |= {f"{name} with ed25519": describe(one, public) for name, one in changed.items()}
        refused["a wrong public key"] = describe(genuine, wrong_public)
    for name, request in (refused | {"a wrong key": describe(genuine, WRONG_KEY)}).items():
        with report.case(f"{prefix}/refuses {name}"):
            answer = session.program.ask(**request)
            expect(f"error in {answer}", answer.get("error"), "webhook.signature")
