"""Requests of the relay's webhook sink."""

import hmac
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from urllib.parse import quote
from uuid import UUID, uuid4

from standardwebhooks import Webhook, WebhookVerificationError

from ._decode import read_http, read_texts, unwrap
from ._errors import Error
from ._events import Event, Message, encode, format_time, to_json


def _check_keys(keys: str | Sequence[str]) -> Sequence[str]:
    keys = keys.split() if isinstance(keys, str) else keys
    if any(key.startswith(("whpk_", "whsk_")) for key in keys or ()):
        raise ValueError("Python has no ed25519; add a whsec_ key to signing_keys, and pass it")
    if not keys or not all(key.startswith("whsec_") for key in keys):
        raise ValueError("pass the sink's signing_keys, which begin with whsec_")
    return keys


def verify_webhook(keys: str | Sequence[str], headers: Mapping[str, str], body: bytes) -> Message:
    """Like `from_webhook`, but a structured CloudEvent stays in the payload."""
    texts = read_texts(headers)
    for verifier in [Webhook(key) for key in _check_keys(keys)]:
        try:
            verifier.verify(body, texts, json_parse=False)
            id = UUID(texts["webhook-id"])
        except (WebhookVerificationError, ValueError) as error:
            cause = error
            continue
        return read_http({"id": str(id), "key": "", "topic": "", "type": ""}, texts, body)
    raise Error("webhook.signature", f"{cause}; check the key and both clocks") from cause


def from_webhook(keys: str | Sequence[str], headers: Mapping[str, str], body: bytes) -> Message:
    """Returns the request's event if one of the keys signed it within five minutes.

    Pass the raw body. The signature covers the id, the time and the body, but no other header.
    """
    return unwrap(verify_webhook(keys, headers, body))


def sign_webhook(key: str, event: Event) -> tuple[dict[str, str], bytes]:
    """For tests: returns the headers and the body with which the relay would send the event."""
    fields, body = encode(event, 0)
    id, now = fields.get("id", str(uuid4())), datetime.now(UTC)
    secret = b64decode(_check_keys(key)[0].removeprefix("whsec_") + "==")
    signature = hmac.digest(secret, f"{id}.{int(now.timestamp())}.".encode() + body, "sha256")
    own = fields.get("headers", {})
    texts = {name: fields[name] for name in ("key", "topic", "type")}
    texts |= {"time": format_time(now)}
    texts |= {"headers": to_json(own)} | {f"header-{name}": text for name, text in own.items()}
    headers = {f"postrider-{name}": quote(text) for name, text in texts.items()}
    headers |= {"content-type": fields["content_type"], "webhook-id": id}
    headers["webhook-timestamp"] = str(int(now.timestamp()))
    return headers | {"webhook-signature": f"v1,{b64encode(signature).decode()}"}, body
