"""Runs the page for C# on Azure, with stand-ins for Microsoft's two clients, which need NuGet."""

import json
from pathlib import Path
from subprocess import PIPE

from .language import Language
from .pages import BLOCK
from .processes import ROOT, run, start
from .report import Report, expect
from .stores import Servers

PAGE = ROOT / "samples/csharp-azure/README.md"
RUN_TESTS = 'if (args is ["consumer"]) { await Postrider.Kit.ConsumerTests.RunAsync(); return; }'


def _write_project(language: Language, folder: Path) -> None:
    blocks = {mark: code for _, mark, code in BLOCK.findall(PAGE.read_text())}
    usings, _, program = blocks["file=Program.cs"].partition("\n\n")
    (folder / "Program.cs").write_text(f"{usings}\n{RUN_TESTS}\n{program}")
    (folder / "postrider.toml").write_text(blocks["file=postrider.toml"])
    (folder / "deliver.sh").write_text(blocks["file=deliver.sh"])
    # The pauses between ten tries add up to three minutes.
    consumer = blocks["consumer"].replace(
        "TimeSpan.FromSeconds(", "TimeSpan.FromMilliseconds(20 * "
    )
    for file in (language.source / "azure-page").iterdir():
        (folder / file.name).write_text(file.read_text().replace("// block: consumer", consumer))


def check_azure_page(report: Report, language: Language, servers: Servers, emulator: Path) -> None:
    folder = servers.make_folder()
    _write_project(language, folder)
    run(**language.describe("azure_page", folder))
    with report.guard(name := "csharp/azure/consumer"):
        db = servers.create("postgres").init().db
        login = {
            f"PG{part.upper()}": str(db[part]) for part in ("host", "port", "user", "password")
        }
        output = run(**language.describe("azure_consumer", folder, PGDATABASE=db["name"], **login))
        report.add_counts(name, output)
    with (
        report.case("csharp/azure/from nothing to a delivered event"),
        start([emulator, "--with-parent"], stdin=PIPE, stdout=PIPE) as account,
    ):
        assert account.process.stdout
        url = account.process.stdout.readline().decode().strip()
        # A user's `dotnet run` builds first, which the step above has done.
        script = (folder / "deliver.sh").read_text().replace("dotnet run", "dotnet out/Shop.dll")
        env = language.describe("azure_page")["env"] | {"COSMOS": url}
        output = run(["bash", "-ec", script], cwd=folder, env=env)
        events = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
        seen = [(one["key"], one["type"], one["data"]) for one in events]
        expect(f"the events in {output}", seen, [("c1", "ContactRenamed", {"name": "Ann"})])
