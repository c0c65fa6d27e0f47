"""Events, and how their values become text and bytes."""

import json
import sys
from collections.abc import Mapping
from dataclasses import KW_ONLY, asdict, dataclass, is_dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

from ._errors import Error


@dataclass(slots=True)
class Event:
    """An event to append. Events of one key are delivered in order.

    A payload of bytes is sent as it is. Any other becomes JSON, and may contain dataclasses,
    dates, decimals and UUIDs. Give an `id` if a retry could append the event twice. An event
    with `not_before`, which needs a time zone, waits in the database until then.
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


@dataclass(frozen=True, slots=True)
class Message:
    """An event as it was saved or received."""

    id: UUID
    key: str
    topic: str
    type: str
    content_type: str
    headers: dict[str, str]
    payload: bytes
    not_before: datetime | None = None

    def json(self) -> Any:
        """Parses the payload."""
        return json.loads(self.payload)


def _simplify(value: object) -> object:
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Decimal | UUID):
        return str(value)
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    raise TypeError(f"JSON has no {type(value).__name__}; convert it, or pass bytes")


to_json = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_simplify
).encode


def _to_text(name: str, value: object) -> str:
    if isinstance(value, str):
        return value.encode().decode()  # Refuses lone surrogates, and takes an enum's value.
    if isinstance(value, int | UUID) and not isinstance(value, bool):
        return str(value)
    raise TypeError(f"{name} must be a str, an int or a UUID, not {type(value).__name__}")


def _format_time(due: object) -> str:
    """Rounds up to the millisecond, so that no event is early."""
    if not isinstance(due, datetime) or due.utcoffset() is None:
        raise TypeError("not_before must be a datetime with a zone, as datetime.now(timezone.utc)")
    rounded = due.astimezone(timezone.utc) + timedelta(microseconds=999)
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
            payload, content_type = to_json(event.payload).encode(), "application/json"
        fields: dict[str, Any] = {
            "key": _to_text("key", event.key),
            "topic": _to_text("topic", event.topic),
            "type": _to_text("type", event.type),
            "content_type": event.content_type or content_type,
        }
        headers = {k: _to_text(k, v) for k, v in event.headers.items()} if event.headers else {}
        _add_trace(headers)
        if headers:
            fields["headers"] = headers
        if event.id is not None:
            fields["id"] = str(UUID(str(event.id)))
        if event.not_before is not None:
            fields["not_before"] = _format_time(event.not_before)
    except (TypeError, ValueError, OverflowError) as error:
        raise Error("append.invalid", f"events[{at}] cannot be encoded: {error}") from error
    return fields, payload
