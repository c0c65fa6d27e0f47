"""Reads the event from what a broker's client or the HTTP feed delivers.

The page "Receive events" has the mapping. No broker's library is imported.
"""

import json
import re
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from typing import Any
from urllib.parse import unquote
from uuid import UUID

from ._errors import Error
from ._events import Message

Headers = Mapping[Any, Any] | Iterable[tuple[Any, Any]] | None
Text = str | bytes | None
_Texts = dict[str, str]

_TRACE = ("traceparent", "tracestate")
_AMQP_ATTRIBUTES = ("cloudevents:", "cloudevents_")
_TOKEN = re.compile(rb'"[^"\\]*(?:\\.[^"\\]*)*"|[][{},]')


def _refuse(problem: str, id: str | None, key: str | None) -> Error:
    names = ", ".join(f"{name} {text[:255]}" for name, text in (("id", id), ("key", key)) if text)
    text = f"the message is not one of Postrider's, or is damaged: {problem}"
    return Error("message.invalid", f"{text} ({names})" if names else text)


@contextmanager
def _refusing_damage(
    part: str = "content", id: str | None = None, key: str | None = None
) -> Iterator[None]:
    try:
        yield
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError) as error:
        raise _refuse(f"cannot read its {part}", id, key) from error


def _to_text(value: Text) -> str:
    return value.decode() if isinstance(value, bytes) else value or ""


def read_texts(headers: Headers) -> _Texts:
    """Leaves out other values than texts, such as the counters that brokers add."""
    pairs = headers.items() if headers and hasattr(headers, "items") else headers or ()
    return {
        _to_text(name).lower(): value if isinstance(value, str) else value.decode(errors="replace")
        for name, value in pairs
        if isinstance(value, str | bytes)
    }


def _build(known: _Texts, texts: _Texts, is_own: Callable[[str], bool], body: Text) -> Message:
    """A header `postrider-NAME` takes precedence over `known[NAME]`."""
    own = {}
    for name, value in texts.items():
        if name.startswith("postrider-header-"):
            own[name.removeprefix("postrider-header-")] = value
        elif name.startswith("postrider-"):
            known[name.removeprefix("postrider-")] = value
        elif is_own(name):
            own[name] = value
    id, key = known.get("id"), known.get("key")
    for name in ("topic", "id", "key", "type"):
        if name not in known:
            raise _refuse(f"it lacks its {name}", id, key)
    with _refusing_damage("id", id, key):
        uuid = UUID(id)
    with _refusing_damage("headers", id, key):
        own |= read_texts(json.loads(known.get("headers", "{}")))
    with _refusing_damage("time", id, key):
        text = known.get("time")
        time = datetime.fromisoformat(text) if text else None
    key, topic, type = known["key"], known["topic"], known["type"]
    payload = body.encode() if isinstance(body, str) else bytes(body or b"")
    content_type = known.get("content-type", "")
    return Message(uuid, key, topic, type, content_type, own, payload, time=time)


@_refusing_damage()
def read_http(known: _Texts, texts: _Texts, body: bytes) -> Message:
    known["content-type"] = texts.get("content-type", "")
    texts = {name: unquote(v) if name.startswith("postrider-") else v for name, v in texts.items()}
    return _build(known, texts, _TRACE.__contains__, body)


def split_json(text: bytes) -> list[bytes]:
    """Returns an array's elements or an object's members as written, which a parser would not."""
    parts, depth, start = [], 0, 0
    for token in _TOKEN.finditer(text):
        mark = text[token.start()]
        if depth == 1 and mark in b",]}":
            parts.append(text[start : token.start()].strip())
        depth += (mark in b"[{") - (mark in b"]}")
        if depth == 1 and mark in b",[{":
            start = token.end()
    if depth or not parts:
        raise ValueError("the JSON is incomplete")
    return [part for part in parts if part]


def read_cloud_event(text: bytes) -> tuple[_Texts, bytes]:
    """Returns the attributes and the data."""
    members = dict(member.split(b":", 1) for member in split_json(text))
    data = members.pop(b'"data"', None)
    attributes = read_texts((json.loads(name), json.loads(raw)) for name, raw in members.items())
    return attributes, data.strip() if data else b64decode(attributes.pop("data_base64"))


def unwrap(message: Message) -> Message:
    """Opens the relay's CloudEvent. One that is the application's own payload stays closed."""
    if message.content_type != "application/cloudevents+json":
        return message
    try:
        attributes, payload = read_cloud_event(message.payload)
        if (attributes["id"], attributes["partitionkey"]) != (str(message.id), message.key):
            return message
        return replace(message, content_type=attributes["datacontenttype"], payload=payload)
    except LookupError, RecursionError, ValueError:
        return message


@_refusing_damage()
def from_kafka(key: Text, headers: Headers, value: Text) -> Message:
    """Reads a record of Kafka."""
    texts = read_texts(headers)
    known = {"key": _to_text(key), "content-type": texts.pop("content-type", "")}
    return unwrap(_build(known, texts, lambda name: not name.startswith("ce_"), value))


@_refusing_damage()
def from_service_bus(
    id: Text, session_id: Text, subject: Text, content_type: Text, properties: Headers, body: bytes
) -> Message:
    """Reads a message of Azure Service Bus. Pass its application properties."""
    known = read_texts({"id": id, "key": session_id, "type": subject, "content-type": content_type})
    others = (*_AMQP_ATTRIBUTES, "diagnostic-id")
    return unwrap(_build(known, read_texts(properties), lambda n: not n.startswith(others), body))


@_refusing_damage()
def from_rabbitmq(
    id: Text, type: Text, content_type: Text, headers: Headers, body: Text
) -> Message:
    """Reads a message of a queue or stream. Pass its `message_id`, `type` and `content_type`."""
    known = read_texts({"id": id, "type": type, "content-type": content_type})
    texts = read_texts(headers)
    return unwrap(_build(known, texts, lambda name: not name.startswith(_AMQP_ATTRIBUTES), body))


@_refusing_damage()
def from_nats(headers: Headers, data: bytes) -> Message:
    """Reads a message of JetStream."""
    texts = read_texts(headers)
    return unwrap(read_http(read_texts({"id": texts.get("nats-msg-id")}), texts, data))


@_refusing_damage()
def from_redis(fields: Mapping[bytes, bytes] | Mapping[str, str]) -> Message:
    """Reads the fields of a stream's entry. A binary payload needs a client that returns bytes."""
    values = {_to_text(name): value for name, value in fields.items()}
    payload = values.pop("payload", None)
    texts = {n if n in _TRACE else f"postrider-{n}": v for n, v in read_texts(values).items()}
    if payload is None:
        raise _refuse("it lacks its payload", texts.get("postrider-id"), texts.get("postrider-key"))
    return unwrap(_build({}, texts, _TRACE.__contains__, payload))


@_refusing_damage()
def from_sqs(attributes: Mapping[str, Any], body: str) -> Message:
    """Reads a message of SQS, with its `MessageAttributes` as boto3 or Lambda has them."""
    texts = read_texts(
        (name, one if isinstance(one, str) else one.get("StringValue", one.get("stringValue")))
        for name, one in attributes.items()
    )
    with _refusing_damage("attributes", texts.get("postrider-id"), texts.get("postrider-key")):
        texts |= read_texts(json.loads(texts.pop("postrider-attributes", "{}")))
    with _refusing_damage("body", texts.get("postrider-id"), texts.get("postrider-key")):
        encoding = texts.get("postrider-body")
        plain = b"" if encoding else body.encode()
        payload = b64decode(body, validate=True) if encoding == "base64" else plain
    known = {"content-type": texts.pop("content-type", "")}
    return unwrap(_build(known, texts, lambda name: not name.startswith("ce-"), payload))


@_refusing_damage()
def from_feed(event: str | bytes) -> Message:
    """Reads the JSON text of one event of the HTTP feed."""
    known, payload = read_cloud_event(event.encode() if isinstance(event, str) else event)
    names = {"eventid": "id", "subject": "key", "datacontenttype": "content-type"}
    known |= {ours: known[theirs] for theirs, ours in names.items() if theirs in known}
    return _build(known, dict(known), _TRACE.__contains__, payload)
