"""The command line, which `cargo xtask` calls."""

import argparse
import os
import signal
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from . import bench
from .cases import read_cases
from .decoders import Recording
from .generated import check_generated, generate
from .language import Language
from .pages import check_page, check_readme_sql
from .processes import ROOT, interrupt, run
from .report import Report
from .stores import start_servers
from .suite import ONLY_IN_FULL, Suite


def parse_arguments() -> argparse.Namespace:
    names = sorted(file.parent.name for file in ROOT.glob("clients/*/kit.toml"))
    target = Path(os.getenv("CARGO_TARGET_DIR", ROOT / "target"))
    emulator = target / "cosmos-emulator/debug/postrider-cosmos-emulator"
    parser = argparse.ArgumentParser(prog="python3 -m clients.kit")
    parser.add_argument(
        "command",
        choices=["debian", "install", "lint", "test", "pack", "page", "bench", "generate"],
    )
    parser.add_argument("languages", nargs="*", default=names, help=", ".join(names))
    parser.add_argument("--binary", type=Path, default=target / "debug/postrider", help="the relay")
    parser.add_argument(
        "--emulator",
        type=Path,
        default=os.getenv("POSTRIDER_COSMOS_EMULATOR", emulator),
        help="the emulator of Cosmos DB",
    )
    parser.add_argument("--full", action="store_true", help="all drivers, and the pages")
    parser.add_argument("--match", default="", metavar="REGEX", help="only tests with such names")
    parser.add_argument("--out", type=Path, default=target / "dist", help="where pack writes")
    parser.add_argument("--package", type=Path, help="the built file that page installs")
    arguments = parser.parse_intermixed_args()
    if unknown := set(arguments.languages) - set(names):
        parser.error(f"no such language: {', '.join(unknown)}; choose from {', '.join(names)}")
    return arguments


def choose_languages(arguments: argparse.Namespace, report: Report) -> list[Language]:
    chosen = []
    for language in map(Language.read, arguments.languages):
        if arguments.command in ("pack", "page", "bench") and not language.drivers:
            continue
        if language.full_only and not arguments.full:
            if arguments.command == "test":
                report.skip(language.name, ONLY_IN_FULL)
        elif language.lacks_micromamba() and arguments.command != "debian":
            reason = f"install micromamba, which fetches {', '.join(language.conda)}"
            if arguments.command in ("pack", "page", "bench"):
                sys.exit(f"{language.name}: {reason}")
            report.skip(language.name, reason)
        else:
            chosen.append(language)
    return chosen


def main() -> bool:
    arguments = parse_arguments()
    os.environ.update(COSMOS_DISABLE_IMDS="1", AWS_EC2_METADATA_DISABLED="true", NO_COLOR="1")
    os.environ["FULL"] = "1" if arguments.full else ""
    os.environ["BENCH"] = "1" if arguments.command == "bench" else ""
    os.environ.setdefault("SOURCE_DATE_EPOCH", "1700000000")
    os.environ.pop("POSTRIDER_CONFIG", None)
    report = Report(arguments.match)
    languages = choose_languages(arguments, report)

    def for_each(work: Callable[[Language], object], threads: int = 3) -> None:
        def prepare_and_work(language: Language) -> None:
            with report.guard(f"{language.name}/{arguments.command}"):
                if arguments.command != "install":
                    language.run_if_declared("prepare")
                work(language)

        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(prepare_and_work, languages))

    def lint(language: Language) -> None:
        for command in ("lint", "types"):
            if language.drivers or command in language.commands:
                with report.case(f"{language.name}/{command}"):
                    run(**language.describe(command))

    goals: list[bool] = []
    match arguments.command:
        case "debian":
            print(*{package for one in languages for package in one.list_missing_packages()})
        case "install":
            for_each(Language.install)
        case "lint":
            for_each(lint)
            print(report.summarise())
        case "test":
            with start_servers(arguments.binary) as servers:
                if report.wants("sql/readme"):
                    with report.case("sql/readme"):
                        check_readme_sql(servers)
                if report.wants("sql/generated"):
                    with report.case("sql/generated"):
                        check_generated(arguments.binary)
                suite = Suite(
                    report,
                    servers,
                    read_cases(),
                    arguments.emulator,
                    arguments.full,
                    Recording(servers),
                )
                for_each(suite.run)
            print(report.summarise())
        case "generate":
            generate(arguments.binary)
        case "pack":
            arguments.out.mkdir(parents=True, exist_ok=True)
            for_each(lambda one: print(one.pack(arguments.out)), 1)
        case "page":
            with start_servers(arguments.binary) as servers:
                for_each(lambda one: check_page(report, one, servers, arguments.package))
        case "bench":
            print(bench.HEAD)
            with start_servers(arguments.binary) as servers:
                for_each(lambda one: goals.append(bench.measure(one, servers)), 1)
    return all(goals) and not report.counts["FAILED"]


signal.signal(signal.SIGINT, interrupt)
signal.signal(signal.SIGTERM, interrupt)
sys.exit(0 if main() else 1)
