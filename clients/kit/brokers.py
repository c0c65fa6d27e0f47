"""Real brokers. `cargo xtask` starts Kafka and RabbitMQ, and the kit starts the others."""

import json
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE

from .language import Json
from .microsoft import PROGRAMS
from .processes import CACHE, Arguments, find_free_port, is_listening, run, start

NAMES = ["kafka", "servicebus", "nats", "rabbitmq", "redis", "sqs"]
_VARIABLES = {"kafka": "POSTRIDER_TEST_KAFKA", "rabbitmq": "POSTRIDER_TEST_RABBITMQ"}
_REDIS_SETTINGS = ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
_ELASTICMQ = CACHE / "elasticmq/target/dependency"


def _find_program(broker: str) -> str | None:
    if broker == "servicebus":
        relay = Path(os.environ["POSTRIDER"]).resolve()
        return shutil.which(relay.with_name("postrider-servicebus-emulator"))
    if broker == "sqs":
        return shutil.which("java") if _ELASTICMQ.exists() else None
    return shutil.which(f"{broker}-server", path=f"{os.environ['PATH']}:/usr/sbin")


def explain_absence(broker: str) -> str | None:
    if not (PROGRAMS / "python3").exists():
        return "the brokers' clients are not installed"
    if variable := _VARIABLES.get(broker):
        return None if os.getenv(variable) else f"{variable} names no server"
    return None if _find_program(broker) else "its server is not installed or built"


def call_client(action: str, sinks: list[Json], folder: Path, count: int = 0) -> list[Json]:
    """Runs `broker_clients.py`, and returns the messages that it has read."""
    output = folder / f"{secrets.token_hex(4)}.json"
    script = Path(__file__).with_name("broker_clients.py")
    run([PROGRAMS / "python3", "-P", script, action, json.dumps(sinks), str(count), output])
    return list(json.loads(output.read_text()))


@contextmanager
def _start_server(broker: str, names: list[str], folder: Path) -> Iterator[str]:
    if broker in _VARIABLES:
        yield os.environ[_VARIABLES[broker]].split()[0]
        return
    port = find_free_port()
    settings = f"node-address.host=127.0.0.1 node-address.port={port} rest-sqs.bind-port={port}"
    settings += " rest-sqs.bind-hostname=127.0.0.1 rest-stats.enabled=false file.encoding=UTF-8"
    flags: dict[str, Arguments] = {
        "servicebus": [f"--listen=127.0.0.1:{port}", *(f"--session-queue={n}" for n in names)],
        "nats": ["-js", "-a", "127.0.0.1", "-p", str(port), "-sd", folder],
        "redis": ["--bind", "127.0.0.1", "--port", str(port), *_REDIS_SETTINGS],
        "sqs": [
            "-XX:TieredStopAtLevel=1",
            *(f"-D{one}" for one in settings.split()),
            "-cp",
            _ELASTICMQ / "*",
            "org.elasticmq.server.Main",
        ],
    }
    options = {"stdout": PIPE} if broker == "servicebus" else {}
    with start([str(_find_program(broker)), *flags[broker]], cwd=folder, **options) as server:
        server.wait_until(broker, lambda: is_listening(port))
        output = server.process.stdout
        yield output.readline().decode().strip() if output else f"127.0.0.1:{port}"


def _describe_sink(broker: str, address: str, name: str) -> Json:
    settings: dict[str, Json] = {
        "kafka": {"brokers": address, "topic": name},
        "servicebus": {"connection_string": address, "entity": name, "long_keys": "hash"},
        "nats": {"servers": [f"nats://{address}"], "subject": name, "stream": name},
        "rabbitmq": {"servers": [address], "exchange": "", "routing_key": name},
        "redis": {"url": f"redis://{address}", "stream": name},
        "sqs": {
            "queue_url": f"http://{address}/000000000000/{name}",
            "endpoint": f"http://{address}",
            "region": "eu-west-1",
            "access_key_id": "kit",
            "secret_access_key": "kit",
        },
    }
    return {"kind": broker, "name": name, **settings[broker]}


@contextmanager
def start_broker(
    broker: str, count: int, folder: Path, action: str = "create"
) -> Iterator[list[Json]]:
    """Yields the settings of sinks. Each has a new topic or queue, whose name is the sink's."""
    names = [f"{broker}-{secrets.token_hex(4)}" for _ in range(count)]
    with _start_server(broker, names, folder) as address:
        sinks = [_describe_sink(broker, address, name) for name in names]
        if broker == "sqs" and action == "prepare":
            # The tests of a consumer check the order, which only a FIFO queue keeps.
            sinks = [sink | {"queue_url": f"{sink['queue_url']}.fifo"} for sink in sinks]
        elif broker == "sqs":
            sinks = [sink | {"accept": ["aws.fifo"]} for sink in sinks]
        call_client(action, sinks, folder)
        yield sinks
