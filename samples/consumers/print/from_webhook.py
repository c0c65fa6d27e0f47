"""Verifies and prints each event: WEBHOOK_KEYS=$WEBHOOK_KEY python3 from_webhook.py 8080"""

import base64
import hashlib
import hmac
import os
import sys
import time
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote

KEYS = [base64.b64decode(key.removeprefix("whsec_")) for key in os.environ["WEBHOOK_KEYS"].split()]
TOLERANCE_SECONDS = 300
seen = set()  # lost at a restart; an inbox is not


def is_genuine(headers: Message, body: bytes) -> bool:
    event_id, timestamp = headers.get("webhook-id", ""), headers.get("webhook-timestamp", "")
    if not event_id or "." in event_id or not (timestamp.isascii() and timestamp.isdigit()):
        return False
    if abs(time.time() - int(timestamp)) > TOLERANCE_SECONDS:
        return False
    signed = b".".join([event_id.encode(), timestamp.encode(), body])
    expected = [
        b"v1," + base64.b64encode(hmac.new(key, signed, hashlib.sha256).digest()) for key in KEYS
    ]
    given = headers.get("webhook-signature", "").encode().split(b" ")
    return any(hmac.compare_digest(one, other) for one in given for other in expected)


class Receiver(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if is_genuine(self.headers, body):
            self.handle_event(self.headers["webhook-id"], body)
            self.answer(204)
        else:
            self.answer(401)

    def handle_event(self, event_id: str, body: bytes) -> None:
        if event_id in seen:
            return
        key = unquote(self.headers["postrider-key"])
        print(event_id, unquote(self.headers["postrider-type"]), repr(key), body, flush=True)
        seen.add(event_id)

    def answer(self, status: int) -> None:
        self.send_response(status)
        self.send_header("content-length", "0")
        self.end_headers()


server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Receiver)
print(f"listening on http://127.0.0.1:{server.server_port}/", flush=True)
server.serve_forever()
