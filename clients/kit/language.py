"""A folder with a kit.toml: its tools, its commands and its test program."""

import fcntl
import hashlib
import json
import os
import select
import shutil
import signal
import tempfile
import threading
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from string import Template
from subprocess import PIPE
from typing import Any

from .processes import CACHE, ROOT, WAIT_SECONDS, Child, Failure, run, start

Json = dict[str, Any]
# If this variable is set, C# restores the real libraries from NuGet, and tests with them.
NUGET = "POSTRIDER_TEST_NUGET"
_packing = threading.Lock()


@dataclass
class Driver:
    name: str
    databases: list[str]
    quick: bool = False
    # For the language's ORM: the one database on which a quick run includes it.
    quick_on: str = ""
    needs_nuget: bool = False
    lacks: list[str] = field(default_factory=list)
    # What few drivers can do. `handler_ends.py` has a check for each.
    offers: list[str] = field(default_factory=list)

    def has(self, ability: str, dialect: str) -> bool:
        return not {ability, f"{dialect}: {ability}"} & set(self.lacks)


@dataclass
class Program:
    """Answers each line of JSON with one line."""

    child: Child

    def ask(self, **request: object) -> Json:
        process = self.child.process
        assert process.stdin and process.stdout
        process.stdin.write(json.dumps(request).encode() + b"\n")
        process.stdin.flush()
        if not select.select([process.stdout], [], [], WAIT_SECONDS)[0]:
            self.child.send(signal.SIGKILL)
        line = process.stdout.readline()
        if not line.startswith(b"{"):
            raise Failure(f"the program answered {line!r:.300}\n{self.child.read_log()[-3000:]}")
        return dict(json.loads(line))

    def require(self, **request: object) -> list[Any]:
        answer = self.ask(**request)
        if answer.get("error"):
            raise Failure(f"{answer!r:.2000}")
        return list(answer["results"])


@dataclass
class Language:
    name: str
    commands: dict[str, str]
    drivers: list[Driver]
    conda: list[str] = field(default_factory=list)
    debian: dict[str, str] = field(default_factory=dict)
    pins: list[str] = field(default_factory=list)
    env: dict[str, str] = field(default_factory=dict)
    never_run: list[str] = field(default_factory=list)
    cosmos: bool = False
    full_only: bool = False
    handled: str = ""
    # A framework has only a page, which installs the package of this language.
    package_of: str = ""
    consumers: list[str] = field(default_factory=list)

    @staticmethod
    def read(name: str) -> Language:
        table = tomllib.loads((ROOT / "clients" / name / "kit.toml").read_text())
        lacks = table.pop("lacks", [])
        drivers = [
            Driver(**one | {"lacks": lacks + one.get("lacks", [])})
            for one in table.pop("driver", [])
        ]
        return Language(name, drivers=drivers, **table)

    @property
    def source(self) -> Path:
        return ROOT / "clients" / self.name

    @property
    def cache(self) -> Path:
        return CACHE / "clients" / self.name

    def describe(self, command: str, folder: Path | None = None, **variables: str) -> Json:
        """Returns the arguments of `run` or `start` for one of the commands."""
        env = {**os.environ, "CACHE": str(self.cache), "SOURCE": str(self.source), **variables}
        env["PATH"] = f"{self.cache}/conda/bin:{env['PATH']}"
        for name, value in self.env.items():
            env[name] = Template(value).safe_substitute(env)
        arguments = ["bash", "-euo", "pipefail", "-c", self.commands[command]]
        return {"arguments": arguments, "cwd": folder or self.source, "env": env}

    def run_if_declared(self, command: str) -> None:
        if command in self.commands:
            run(**self.describe(command))

    def list_missing_packages(self) -> list[str]:
        return [name for file, name in self.debian.items() if not shutil.which(file, os.F_OK)]

    def lacks_micromamba(self) -> bool:
        return bool(self.conda) and not (
            shutil.which("micromamba") or (self.cache / "conda.txt").exists()
        )

    def install(self) -> None:
        """Repeats only the parts whose pins have changed, or that were interrupted."""
        self.cache.mkdir(parents=True, exist_ok=True)
        conda = " ".join(self.conda)
        texts = [(self.source / pin).read_text() for pin in self.pins]
        if NUGET in self.commands["install"]:
            texts.append(os.getenv(NUGET, ""))
        pins = hashlib.sha256(repr([conda, self.commands["install"], texts]).encode()).hexdigest()
        with (self.cache / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if conda and _discard_stale(self.cache / "conda.txt", conda):
                create = ["micromamba", "create", "--yes", "--prefix", f"{self.cache}/conda"]
                run([*create, "--override-channels", "--channel", "conda-forge", *self.conda])
                (self.cache / "conda.txt").write_text(conda)
            if _discard_stale(self.cache / "installed.txt", pins):
                run(**self.describe("install"))
                (self.cache / "installed.txt").write_text(pins)

    def pack(self, out: Path) -> Path:
        if self.package_of:
            owner = Language.read(self.package_of)
            owner.run_if_declared("prepare")
            return owner.pack(out)
        # A language and its frameworks would build in the same folder at once.
        with _packing, tempfile.TemporaryDirectory() as folder:
            run(**self.describe("pack", OUT=folder))
            files = list(Path(folder).iterdir())
            if len(files) != 1:
                raise Failure(f"pack must write one file, not {files}")
            return Path(shutil.copy(files[0], out))

    @contextmanager
    def start_program(self) -> Iterator[Program]:
        with start(**self.describe("program"), stdin=PIPE, stdout=PIPE) as child:
            yield Program(child)


def _discard_stale(receipt: Path, text: str) -> bool:
    if receipt.exists() and receipt.read_text() == text:
        return False
    receipt.unlink(missing_ok=True)
    return True
