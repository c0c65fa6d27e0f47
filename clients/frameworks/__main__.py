"""Runs the tests. The kit puts the relay on the search path, and `cargo xtask` starts servers."""

import os
import signal
import sys
import tempfile
from collections.abc import Callable
from contextlib import chdir
from typing import Any

from ..kit.processes import interrupt
from ..kit.report import Report
from . import changes, headers, listeners, registry

report = Report(os.getenv("FRAMEWORKS_MATCH", ""))


def check(test: Callable[..., None], *arguments: Any) -> None:
    name = "/".join([test.__name__, *(one for one in arguments if isinstance(one, str))])
    if report.wants(name):
        with report.case(name), tempfile.TemporaryDirectory() as folder, chdir(folder):
            test(*arguments)


def check_all() -> None:
    check(headers.init_creates_a_missing_topic_and_alters_no_other)
    check(headers.spring_and_the_cloudevents_sdk_read_an_event)
    for application in listeners.APPLICATIONS:
        check(listeners.a_listener_acknowledges_only_what_is_committed, application)
    for framework in headers.DOTNET:
        check(headers.the_page_gives_the_message_that_dotnet_handled, framework)
    with registry.start_apicurio() as apicurio:
        for delivery in ("plain", "transactions"):
            for kind in registry.FORMATS:
                check(registry.an_outbox_is_read_and_a_misfit_is_parked, apicurio, kind, delivery)
            for envelope in ("debezium_schemas", "flat_schemas"):
                check(changes.a_changing_table_is_read, apicurio, envelope, delivery)
            check(changes.an_incompatible_change_is_reported_and_waits, apicurio, delivery)
        for mode in changes.MODES:
            check(changes.each_type_has_the_same_value_as_in_json, apicurio, mode)


signal.signal(signal.SIGTERM, interrupt)
servers = ["KAFKA", "RABBITMQ", "POSTGRES_15", "POSTGRES_18"]
if all(os.getenv(f"POSTRIDER_TEST_{name}") for name in servers):
    check_all()
else:
    report.skip("frameworks", "it needs `cargo xtask services run --kafka --rabbitmq`")
print(report.summarise())
sys.exit(1 if report.counts["FAILED"] else 0)
