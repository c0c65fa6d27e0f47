"""What only C# has: a unit of work for Cosmos DB, and two packages that need NuGet."""

import json
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from uuid import uuid4

from .language import NUGET, Json, Language, Program
from .microsoft import start_account
from .processes import WAIT_SECONDS, find_free_port, is_listening, run, start
from .report import Report, expect
from .stores import VARIABLES, Servers, Store

CONTACT = {"firstName": "Ann", "lastName": "Doe", "companyName": "Shop"}
CONNECTION = "Server={host};Port={port};Database={name};User ID={user};Password={password}"


def check_entities(
    report: Report, language: Language, program: Program, folder: Path, emulator: Path
) -> None:
    prefix = "csharp/entities"
    with start_account([], folder, emulator) as store:
        account = store.source["url"]
        with report.guard(prefix):
            report.add_counts(prefix, run(**language.describe("entities", ACCOUNT=account)))
        with report.case(f"{prefix}/eight writers lose and repeat nothing"):
            [outcomes] = program.require(op="share", account=account)
            expect("outcomes", sorted(outcomes), ["Changed", "Throttled", "Unknown", "ok"])
            balances = [line["data"]["balance"] for line in _deliver(store, "shared")]
            expect("balances", balances, list(range(1, 801)))
        name = f"{prefix}/Rust and C# continue each other's entities"
        sample = Path(os.environ["POSTRIDER"]).resolve().with_name("contacts")
        if not (sample.exists() and b"azure_data_cosmos" in sample.read_bytes()):
            report.skip(name, "the sample is not built with the feature cosmos")
            return
        with report.case(name), _start_sample(sample, store) as port:
            _take_turns(program, store, port)


def _take_turns(program: Program, store: Store, port: int) -> None:
    def pay_and_copy(id: str, copy: object) -> list[int]:
        return program.require(op="continue", account=store.source["url"], id=id, copy=str(copy))

    of_rust = _post(port, "/api/contacts", CONTACT).rpartition("/")[2]
    of_csharp = str(uuid4())
    expect("lastSeq", pay_and_copy(of_rust, of_csharp), [2])
    for id, earlier in [(of_rust, ["ContactCreatedEvent", "Paid"]), (of_csharp, ["Paid"])]:
        _post(port, f"/api/contacts/{id}/update-name", {"firstName": "Bea", "lastName": "Doe"})
        types = [*earlier, "ContactNameUpdatedEvent", "Paid"]
        expect("lastSeq", pay_and_copy(id, uuid4()), [len(types)])
        expect("types", [line["type"] for line in _deliver(store, id)], types)


@contextmanager
def _start_sample(sample: Path, store: Store) -> Iterator[int]:
    port = find_free_port()
    account = ["--store=cosmos", f"--database-url={store.source['url']}"]
    names = ["--cosmos-database=shop", "--cosmos-container=orders"]
    with start([sample, *account, *names, f"--listen=127.0.0.1:{port}"], cwd=store.folder) as child:
        child.wait_until("the sample", lambda: is_listening(port))
        yield port


def _post(port: int, path: str, body: Json) -> str:
    """Returns the answer's location."""
    with closing(HTTPConnection("127.0.0.1", port, WAIT_SECONDS)) as connection:
        connection.request("POST", path, json.dumps(body), {"content-type": "application/json"})
        answer = connection.getresponse()
        expect(f"the status of {answer.read()!r}", answer.status // 100, 2)
        return answer.getheader("location", "")


def _deliver(store: Store, key: str) -> list[Json]:
    store.configure()
    run(["postrider", "run", "--once"], cwd=store.folder)
    lines = map(json.loads, (store.folder / "events.jsonl").read_bytes().splitlines())
    return [line for line in lines if line["key"] == key]


def check_nuget_packages(report: Report, language: Language, servers: Servers) -> None:
    def can_run(name: str, *variables: str) -> bool:
        unset = [one for one in (NUGET, *variables) if not os.getenv(one)]
        if unset:
            report.skip(name, f"{unset[0]} is not set")
        return not unset and report.wants(name)

    for version in ("8", "9"):
        for kind in ("postgres", "mariadb", "sqlite"):
            server = [VARIABLES[kind]] if kind in VARIABLES else []
            if can_run(name := f"csharp/EF Core {version}/{kind}", *server):
                with report.case(name):
                    db = servers.create(kind).init().db
                    text = ("Data Source={path}" if kind == "sqlite" else CONNECTION).format(**db)
                    settings = {"EF": version, "DATABASE": db["kind"], "CONNECTION": text}
                    run(**language.describe("efcore", None, **settings))
    for command in ("cosmos_client", "pack_all"):
        if can_run(name := f"csharp/{command}"):
            with report.case(name):
                run(**language.describe(command))
