"""Fails if an application gets a kind of error that it did not get from a release.

One seeded workload runs on each release's schema and Python package. It then runs again with
today's schema, today's package, and both.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
from dataclasses import dataclass, field
from functools import cache
from http.client import HTTPConnection
from pathlib import Path

from .processes import CACHE, ROOT, find_free_port, interrupt, is_listening, run, start
from .report import Report, expect
from .stores import VARIABLES, Servers, Store, start_servers

PROBES = (
    "/healthz?full",
    "/readyz?verbose=1",
    "/readyz?_=123",
    "/metrics?format=prometheus",
    "/metrics?name[]=up",
    "/api/v1/openapi.json?v=2",
    "/api/v1/status?_=123",
)
DEFAULT_PRIVILEGES = """
    ALTER DEFAULT PRIVILEGES GRANT USAGE ON SCHEMAS TO backup;
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO backup;
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON SEQUENCES TO backup"""


@dataclass
class Tally:
    calls: int = 0
    errors: list[str] = field(default_factory=list)

    def add(self, call: str, is_success: bool) -> None:
        self.calls += 1
        if not is_success:
            self.errors.append(call)


def _ask_probes(store: Store, binary: Path, tally: Tally) -> None:
    port = find_free_port()
    file = store.folder / "postrider.toml"
    file.write_text(file.read_text().replace('"off"', f'"127.0.0.1:{port}"'))

    def get_status(path: str) -> int:
        connection = HTTPConnection("127.0.0.1", port, timeout=60)
        connection.request("GET", path)
        with connection.getresponse() as response:
            return response.status

    with start([binary, "run"], cwd=store.folder) as relay:
        relay.wait_until("readiness", lambda: is_listening(port) and get_status("/readyz") == 200)
        for path in PROBES:
            status = get_status(path)
            tally.add(f"{path}: {status}", status == 200)


def _run_workload(servers: Servers, kind: str, checkout: Path, binary: Path) -> Tally:
    store = servers.create(kind)
    store.configure()
    if kind == "postgres":
        store.query(DEFAULT_PRIVILEGES)
    run([binary, "init"], cwd=store.folder)
    python = CACHE / "clients/python/venv/bin/python"
    output = run(
        [python, ROOT / "clients/python/tests/callers.py", json.dumps(store.db)],
        env=os.environ | {"PYTHONPATH": str(checkout / "clients/python/src")},
    )
    tally = Tally(**json.loads(output.splitlines()[-1]))
    if kind == "postgres":
        dump = ["pg_dump", "--role=backup", store.db["url"]]
        tally.add("pg_dump", subprocess.run(dump, capture_output=True, check=False).returncode == 0)
        _ask_probes(store, binary, tally)
    return tally


def main() -> bool:
    parser = argparse.ArgumentParser(prog="python3 -m clients.kit.releases", description=__doc__)
    pair = ("CHECKOUT", "BINARY")
    for flag, action in (("--today", "store"), ("--release", "append")):
        parser.add_argument(flag, action=action, nargs=2, metavar=pair, type=Path, required=True)
    arguments = parser.parse_args()
    checkout, binary = arguments.today
    report = Report()
    with start_servers(binary) as servers:
        servers.create("postgres").query("CREATE ROLE backup")

        @cache
        def measure(kind: str, checkout: Path, binary: Path) -> Tally:
            tally = _run_workload(servers, kind, checkout.resolve(), binary.resolve())
            print(f"{kind}: {tally.calls} calls, {len(tally.errors)} errors")
            return tally

        for kind in ("postgres", "sqlite", "mysql", "mariadb"):
            if kind in VARIABLES and not os.getenv(VARIABLES[kind]):
                report.skip(f"callers/{kind}", f"{VARIABLES[kind]} names no server")
                continue
            for old_checkout, old_binary in arguments.release:
                mixes = {
                    "both": (checkout, binary),
                    "schema": (old_checkout, binary),
                    "package": (checkout, old_binary),
                }
                for name, mix in mixes.items():
                    with report.case(f"callers/{kind}/{old_checkout.name[:8]}/upgraded: {name}"):
                        known = set(measure(kind, old_checkout, old_binary).errors)
                        expect("new errors", sorted(set(measure(kind, *mix).errors) - known), [])
    print(report.summarise())
    return not report.counts["FAILED"]


if __name__ == "__main__":
    signal.signal(signal.SIGINT, interrupt)
    signal.signal(signal.SIGTERM, interrupt)
    sys.exit(0 if main() else 1)
