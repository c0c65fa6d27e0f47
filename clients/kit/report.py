"""Counts what passed, failed and was skipped."""

import re
import threading
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from .processes import Failure


class Report:
    def __init__(self, pattern: str = "") -> None:
        self.counts: Counter[str] = Counter()
        self._reasons: Counter[str] = Counter()
        self._pattern = re.compile(pattern)
        self._lock = threading.Lock()

    def wants(self, name: str) -> bool:
        return self._pattern.search(name) is not None

    def add(self, name: str, verdict: str, detail: str = "", count: int = 1) -> None:
        with self._lock:
            self.counts[verdict] += count
            # Indented, so that nobody counts a child's own closing line.
            print(f"test {name} ... {verdict}{detail}".replace("\n", "\n    "), flush=True)

    def add_counts(self, name: str, output: str) -> None:
        """Counts the tests of a command that has succeeded, or the command as one."""
        counts = re.search(r"test result: ok\. (\d+) passed; 0 failed; (\d+) ignored", output)
        self.add(name, "ok", count=int(counts[1]) if counts else 1)
        if counts and int(counts[2]):
            self.skip(name, "by its own tests", int(counts[2]))

    def skip(self, name: str, reason: str, count: int = 1) -> None:
        if self.wants(name):
            self.add(name, "ignored", f", {reason}", count)
            with self._lock:
                self._reasons[reason] += count

    @contextmanager
    def guard(self, name: str) -> Iterator[None]:
        """Counts a failure of the block, and goes on after it."""
        try:
            yield
        except Failure as failure:
            self.add(name, "FAILED", f"\n{failure}")
        except Exception:
            self.add(name, "FAILED", f"\n{traceback.format_exc()}")

    @contextmanager
    def case(self, name: str) -> Iterator[None]:
        with self.guard(name):
            yield
            self.add(name, "ok")

    def summarise(self) -> str:
        """Uses libtest's words, which `cargo xtask test` counts."""
        passed, failed, skipped = (self.counts[word] for word in ("ok", "FAILED", "ignored"))
        word = "FAILED" if failed else "ok"
        lines = [f"skipped {count}: {reason}" for reason, count in self._reasons.items()]
        lines.append(f"test result: {word}. {passed} passed; {failed} failed; {skipped} ignored")
        return "\n".join(lines)


def expect(what: str, found: object, wanted: object) -> None:
    if found != wanted:
        raise Failure(f"{what}: expected {wanted!r:.600}, found {found!r:.600}")
