"""On PostgreSQL, a usual event takes the short way, and no result or error depends on that."""

import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from .cases import Case, compare_all, complete
from .language import Driver, Json
from .processes import find_free_port, is_listening, start
from .report import Report
from .stores import Store, describe_postgres
from .transactions import Session

TRACE = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
USUAL: list[Json] = [
    {},
    {"headers": TRACE},
    {"headers": TRACE | {"tracestate": "a=1,b=2"}},
    {"key": "headers", "type": "base64", "contentType": " {[,:%]} ", "bytes": ""},
    {"key": "k" * 255, "type": "T" * 255, "contentType": "c" * 255, "bytes": "\xfb\xff" * 9000},
]
UNUSUAL: list[Json] = [
    {"key": 'a"b'},
    {"key": "a\\b"},
    {"key": "é"},
    {"key": "k" * 256},
    {"headers": TRACE | {"tenant": "a"}},
    {"id": "01020304-0506-7708-890a-0b0c0d0e0f01"},
]
# Each is one step away from a usual event.
INVALID: list[Json] = [
    {"key": ""},
    {"key": "a\x7f"},
    {"type": "T" * 256},
    {"headers": {"traceparent": "a\x7f"}},
    {"headers": TRACE | {"tracestate": "a" * 8193}},
]
# Only the short way counts a key with dots. The division fails if the answer is not the wanted one.
COUNTED_KEY = "left(concat(current_setting('postrider.keys_0', true)), 8)"
PROBE = f"SELECT 1 / CAST({COUNTED_KEY} {{}} '........' AS integer)"


def _sql(text: str) -> Json:
    return {"do": "sql", "text": text}


def _append(event: Json) -> Json:
    return {"do": "append", "event": complete(dict(event), "short")}


def _play(session: Session, *before: Json) -> list[Json]:
    """Tries each event in a transaction that begins with `before`. Returns the saved events."""
    usual, unusual = _sql(PROBE.format("=")), _sql(PROBE.format("<>"))
    transactions: list[Json] = [
        *({"steps": [*before, _append(event), usual]} for event in USUAL),
        *({"steps": [*before, _append(event), unusual]} for event in UNUSUAL),
        {"steps": [*before, *(_append({"key": key}) for key in "aba")]},
    ]
    events = session.play(Case("", transactions))
    refused = [{"steps": [*before, _append(one)], "error": "append.invalid"} for one in INVALID]
    session.play(Case("", refused))
    return events


def _check_saved(session: Session, events: list[Json]) -> None:
    [saved] = session.commit({"do": "committed"})
    compare_all(saved, events)


def _check_usual(session: Session) -> None:
    session.store.init()
    events = _play(session)
    compare_all(session.store.deliver(events[-1]["id"]), events)


@contextmanager
def _start_pooler(store: Store) -> Iterator[Json]:
    """Yields the address of PgBouncer, which resets the session after each transaction."""
    port = find_free_port()
    file = store.folder / "pgbouncer.ini"
    # PgBouncer refuses to run as root.
    user = "user = nobody" if os.geteuid() == 0 else ""
    file.write_text(
        f"[databases]\n* = host=127.0.0.1 port={store.db['port']} user=postgres\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
        "auth_type = any\npool_mode = transaction\nserver_reset_query_always = 1\n"
        f"ignore_startup_parameters = extra_float_digits\n{user}\n"
    )
    path = f"{os.environ['PATH']}:/usr/sbin"
    with start(["pgbouncer", file], env=os.environ | {"PATH": path}) as pooler:
        pooler.wait_until("PgBouncer", lambda: is_listening(port))
        yield describe_postgres(port, store.db["name"])


def _check_pooler(session: Session) -> None:
    with _start_pooler(session.store.init()) as db:
        events = _play(replace(session, store=replace(session.store, db=db)))
    _check_saved(session, events)


def _check_roles(session: Session) -> None:
    """The role changes after an append. It may call only append_many, and later nothing."""
    store = session.store.init()
    role = f"test_{secrets.token_hex(6)}"
    privilege = "EXECUTE ON FUNCTION postrider.outbox_append_many"
    store.query(f"CREATE ROLE {role}; GRANT USAGE ON SCHEMA postrider TO {role}")
    store.query(f"GRANT {privilege} TO {role}")
    set_role = _sql(f"SET LOCAL ROLE {role}")
    events = session.play(Case("", [{"steps": [_append({}), set_role, _append({})]}]))
    events += _play(session, set_role)
    store.query(f"REVOKE {privilege} FROM {role}")
    session.play(Case("", [{"steps": [set_role, _append({})], "error": "other"}]))
    _check_saved(session, events)


def _check_json_outbox(session: Session) -> None:
    session.store.source["payload"] = "json"
    session.store.init()
    events = session.play(Case("", [{"steps": [_append({})]}]))
    session.play(Case("", [{"steps": [_append({"bytes": "{"})], "error": "append.invalid"}]))
    _check_saved(session, events)


CHECKS: dict[str, Callable[[Session], None]] = {
    "only usual events take it": _check_usual,
    "it works behind a transaction pooler": _check_pooler,
    "it needs no further grant after SET ROLE": _check_roles,
    "an outbox of JSON still refuses other payloads": _check_json_outbox,
}


def check_short_way(
    report: Report, prefix: str, driver: Driver, open_session: Callable[[], Session]
) -> None:
    """`open_session` returns a session on an empty database."""
    for title, check in CHECKS.items():
        if not report.wants(name := f"{prefix}/short way/{title}"):
            continue
        if check is _check_pooler and not driver.has("unnamed statements", "postgres"):
            report.skip(name, "it does not apply to this driver")
        else:
            with report.case(name):
                check(open_session())
