"""Reads behaviours.toml, and compares events."""

import json
import tomllib
from base64 import b64decode, b64encode
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from .language import Json
from .report import expect


@dataclass
class Case:
    name: str
    transaction: list[Json]
    delivered: list[int] | None = None
    databases: list[str] = field(
        default_factory=lambda: ["postgres", "mysql", "sqlite", "sqlserver"]
    )
    names: Json = field(default_factory=dict)
    needs: str = ""
    large: bool = False

    def list_events(self) -> list[Json]:
        return [
            event
            for one in self.transaction
            for event in _walk(one["steps"] + one.get("after", []))
        ]


def list_step_events(step: Json) -> list[Json]:
    return [step["event"]] if "event" in step else list(step.get("events", []))


def _walk(steps: list[Json]) -> Iterator[Json]:
    for step in steps:
        yield from list_step_events(step)
        yield from _walk(step.get("steps", []))


def _expand(value: Any) -> Any:
    match value:
        case {"repeat": text, "times": times}:
            return text * times + _expand(value.get("then", ""))
        case {"named": count}:
            return {"h" * value.get("width", 1) + str(at): "v" for at in range(count)}
        case {"count": count, "keys": keys}:
            return [{"key": f"k{-at % keys}"} for at in range(count)]
        case dict():
            return {key: _expand(one) for key, one in value.items()}
        case list():
            return [_expand(one) for one in value]
    return value


def complete(event: Json, topic: str, number: int = 0) -> Json:
    """Fills in what a case leaves out."""
    if "bytes" in event:
        event["base64"] = b64encode(event.pop("bytes").encode("latin-1")).decode()
    if "jsonText" in event:
        event["json"] = json.loads(event.pop("jsonText"))
    if "base64" not in event:
        event.setdefault("json", {"number": number})
    event.update({"key": "k", "topic": topic, "type": "Tried"} | event)
    return event


@cache
def _read() -> Json:
    return dict(_expand(tomllib.loads(Path(__file__).with_name("behaviours.toml").read_text())))


@cache
def read_events(table: str) -> dict[str, Json]:
    return {name: complete(event, name) for name, event in _read()[table].items()}


def is_large(event: Json) -> bool:
    return len(event.get("base64", "")) > 1_000_000


def read_cases() -> list[Case]:
    cases = [Case(**case) for case in _read()["case"]]
    for case in cases:
        for number, event in enumerate(case.list_events()):
            complete(event, case.name, number)
    for name, event in read_events("valid").items():
        steps: list[Json] = [{"do": "append", "event": event}]
        if not is_large(event):
            steps.append({"do": "appendAll", "events": [event, event]})
        cases.append(Case(name, [{"steps": steps}], large=is_large(event)))
    for name, event in read_events("invalid").items():
        steps = [{"do": "append", "event": event}]
        if not is_large(event):
            steps.append({"do": "appendAll", "events": [complete({}, name), event]})
        tries = [{"steps": [step], "error": "append.invalid"} for step in steps]
        cases.append(Case(f"refuses {name}", tries, [], large=is_large(event)))
    return cases


def compare(seen: Json, event: Json) -> None:
    """Holds a line of the relay, or an event that a package returns, against what was appended."""
    for name in ("id", "key", "topic", "type"):
        expect(name, seen[name], str(event[name]))
    default = "application/json" if "json" in event else "application/octet-stream"
    expect("content type", seen["contentType"], event.get("contentType", default))
    expect("headers", seen.get("headers") or {}, event.get("headers", {}))
    if "data" in seen:
        wanted = event["json"] if "json" in event else json.loads(b64decode(event["base64"]))
        expect("payload", seen["data"], wanted)
        return
    payload = b64decode(seen.get("base64") or seen.get("dataBase64", ""))
    if "json" in event:
        expect("payload", json.loads(payload), event["json"])
    else:
        expect("payload", payload, b64decode(event["base64"]))


def compare_all(seen: list[Json], events: list[Json]) -> None:
    """Order counts within each key."""
    expect("number of events", len(seen), len(events))
    by_key = (sorted(side, key=lambda event: str(event["key"])) for side in (seen, events))
    for one, event in zip(*by_key, strict=True):
        compare(one, event)
