"""Child processes, which end with the block that started them."""

import os
import random
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

ROOT = Path(__file__).resolve().parents[2]
# The same place as `cache_folder` in harness/servers.
CACHE = Path(
    "/var/cache" if os.geteuid() == 0 else os.getenv("XDG_CACHE_HOME") or Path.home() / ".cache",
    "postrider",
)
# Only something that hangs takes this long, even on a busy machine.
WAIT_SECONDS = 240
COMMAND_SECONDS = 1200

Arguments = Sequence[str | Path]


class Failure(Exception):
    """A check that did not hold."""


class Child:
    """A process group and its log."""

    def __init__(self, arguments: Arguments, log: IO[bytes], **options: Any) -> None:
        if _interrupted:
            raise KeyboardInterrupt
        options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options}
        self.process = subprocess.Popen(arguments, start_new_session=True, **options)
        self._log = log

    def read_log(self) -> str:
        number = self._log.fileno()
        return os.pread(number, os.fstat(number).st_size, 0).decode(errors="replace")

    def send(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def wait_until(self, what: str, has_happened: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while not has_happened():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise Failure(f"gave up waiting for {what}\n{self.read_log()[-4000:]}")
            time.sleep(0.02)


_running: set[Child] = set()
_interrupted = False


def interrupt(*_: object) -> None:
    """Ends all children, so that every thread leaves its blocks."""
    global _interrupted
    _interrupted = True
    for child in list(_running):
        child.send(signal.SIGTERM)
    raise KeyboardInterrupt


@contextmanager
def start(arguments: Arguments, **options: Any) -> Iterator[Child]:
    with tempfile.TemporaryFile() as log:
        child = Child(arguments, log, **options)
        _running.add(child)
        try:
            yield child
        finally:
            child.send(signal.SIGTERM)
            with suppress(subprocess.TimeoutExpired):
                child.process.wait(30)
            child.send(signal.SIGKILL)
            child.process.wait()
            _running.remove(child)


def run(arguments: Arguments, **options: Any) -> str:
    """Returns the output of a command that must succeed."""
    with start(arguments, **options) as child:
        if status := child.process.wait(COMMAND_SECONDS):
            raise Failure(f"{arguments[0]} ended with {status}:\n{child.read_log()[-8000:]}")
        return child.read_log()


def find_free_port() -> int:
    """Returns a port that no other caller gets, below the range that the kernel hands out."""
    for port in random.sample(range(10_000, 20_000), 100):
        address = ("127.0.0.1", port)
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as reservation:
            reservation.bind(address)
            socket.create_server(address).close()
            # The UDP port stays bound until this process ends, so nobody reserves it again.
            reservation.detach()
            return port
    raise Failure("no port is free on 127.0.0.1")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
