"""Events, and how their values become text and bytes."""

import json
import sys
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field, fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from ._errors import Error

Encoder = Callable[[Any], str | bytes]


@dataclass(slots=True)
class Event:
    """An event to append. Events of one key are delivered in order.

    A payload of bytes is sent as it is. Any other becomes JSON, and may contain Pydantic
    models, dataclasses, enums, dates, decimals and UUIDs. An `encoder` returns that JSON instead.
    Give an `id` if a retry could append the event twice. An event with `not_before`, which needs
    a time zone, waits in the database until then.
    """

    key: str | int | UUID
    topic: str
    type: str
    payload: object
    _: KW_ONLY
    content_type: str | None = None
    headers: Mapping[str, str | int | UUID] | None = None
    id: UUID | str | None = None
    not_before: datetime | None = None
    encoder: Encoder | None = None


@dataclass(frozen=True, slots=True)
class Message:
    """An event as it was saved or received. `time` is when a received one was appended."""

    id: UUID
    key: str
    topic: str
    type: str
    content_type: str
    headers: dict[str, str]
    payload: bytes
    not_before: datetime | None = None
    time: datetime | None = field(default=None, compare=False)

    def json(self) -> Any:
        """Parses the payload."""
        return json.loads(self.payload)

    def header(self, name: str) -> str | None:
        """Finds a header in any case. A received event has its names in lower case."""
        return next((v for k, v in self.headers.items() if k.lower() == name.lower()), None)


@dataclass(frozen=True)
class EventType[Payload]:
    """Ties a topic and a name to a payload. `decoder` may be a model's `model_validate_json`."""

    topic: str
    name: str
    decoder: Callable[[bytes], Payload] = json.loads
    encoder: Encoder | None = None

    def __call__(self, key: str | int | UUID, payload: Payload, **options: Any) -> Event:
        """Returns an event to append. The options are those of `Event`."""
        return Event(key, self.topic, self.name, payload, encoder=self.encoder, **options)

    def matches(self, event: Message) -> bool:
        """Returns whether the event has this topic and name."""
        return (event.topic, event.type) == (self.topic, self.name)

    def read(self, event: Message) -> Payload:
        """Decodes the payload of an event that matches."""
        if not self.matches(event):
            raise Error("message.invalid", f"the event is no {self.name}; ask `matches` first")
        return self.decoder(event.payload)


def _simplify(value: object) -> object:
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Decimal | UUID):
        return str(value)
    if isinstance(value, Enum):
        return value.value
    if hasattr(type(value), "model_dump_json"):
        return value.model_dump(mode="json", by_alias=True)  # type: ignore[attr-defined]
    if is_dataclass(value) and not isinstance(value, type):
        return {one.name: getattr(value, one.name) for one in fields(value)}
    raise TypeError(f"JSON has no {type(value).__name__}; convert it, or pass an encoder")


to_json = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_simplify
).encode


def _to_text(name: str, value: object) -> str:
    if isinstance(value, Enum) and not isinstance(value, int):
        value = value.value
    if isinstance(value, str):
        return value.encode().decode()  # Refuses lone surrogates.
    if isinstance(value, int | UUID) and not isinstance(value, bool):
        return str(value)
    raise TypeError(f"{name} must be a str, an int or a UUID, not {type(value).__name__}")


def format_time(due: object) -> str:
    """Rounds up to the millisecond, so that no event is early."""
    if not isinstance(due, datetime) or due.utcoffset() is None:
        raise TypeError("not_before must be a datetime with a zone, as datetime.now(timezone.utc)")
    rounded = due.astimezone(UTC) + timedelta(microseconds=999)
    return rounded.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _add_trace(headers: dict[str, str]) -> None:
    # A program that has not imported OpenTelemetry has no span.
    trace = sys.modules.get("opentelemetry.trace")
    span = trace.get_current_span().get_span_context() if trace else None
    if span and span.is_valid and "traceparent" not in (names := set(map(str.lower, headers))):
        headers["traceparent"] = (
            f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"
        )
        if span.trace_state and "tracestate" not in names:
            headers["tracestate"] = span.trace_state.to_header()


def encode(event: Event, at: int) -> tuple[dict[str, Any], bytes]:
    """Returns the fields as `append_many` names them, and the payload."""
    try:
        if isinstance(event.payload, (bytes, bytearray, memoryview)):
            payload, content_type = bytes(event.payload), "application/octet-stream"
        else:
            text, content_type = (event.encoder or to_json)(event.payload), "application/json"
            payload = text.encode() if isinstance(text, str) else bytes(memoryview(text))
        row: dict[str, Any] = {
            "key": _to_text("key", event.key),
            "topic": _to_text("topic", event.topic),
            "type": _to_text("type", event.type),
            "content_type": event.content_type or content_type,
        }
        headers = {k: _to_text(k, v) for k, v in event.headers.items()} if event.headers else {}
        _add_trace(headers)
        if headers:
            row["headers"] = headers
        if event.id is not None:
            row["id"] = str(UUID(str(event.id)))
        if event.not_before is not None:
            row["not_before"] = format_time(event.not_before)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise Error("append.invalid", f"events[{at}] cannot be encoded: {error}") from error
    return row, payload
