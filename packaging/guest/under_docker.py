"""The image and the manual's Compose file under Docker."""

import re
from collections.abc import Iterator
from pathlib import Path

from machine import CHECKOUT, guest, put, wait_until
from packages import IMAGE, Packages
from shop import Shop

# Compose merges these time limits for an emulated machine into the page's file.
OVERRIDE = """services:
  relay:
    environment:
      POSTRIDER_SOURCE__CONNECT_TIMEOUT: 2m
      POSTRIDER_SOURCE__STATEMENT_TIMEOUT: 10m
      POSTRIDER_SOURCE__TICK_INTERVAL: 2s
      POSTRIDER_RELAY__LEASE_TTL: 1m
"""


def run(packages: Packages) -> Iterator[str]:
    guest("docker load", packages.convert_image())
    yield f"the image delivers, and drains at a stop ({run_image()})"

    guest(f"docker run --detach --name demo {IMAGE} demo")
    wait_until("the demo runs", lambda: "http://" in guest("docker logs demo 2>&1"))
    stop("demo")
    yield "the demo runs in the image"

    make_stand_ins()
    follow_compose_page()
    yield "the manual's Compose file prints the event"
    guest("systemctl stop docker")


def stop(container: str) -> None:
    guest(f"docker stop --time 120 {container}")
    code = guest(f"docker wait {container}")
    assert code == "0", f"{container} has ended with {code}"


def run_image() -> str:
    shop = Shop("container")
    put("/srv/postrider.toml", shop.make_config(shop.url))
    guest(
        "docker run --detach --name relay --read-only --cap-drop ALL --publish 127.0.0.1:9181:9180 "
        f"--volume /srv/postrider.toml:/etc/postrider/postrider.toml:ro {IMAGE}"
    )
    guest("docker exec relay postrider init")
    shop.start_writing()
    shop.expect_delivery()
    wait_until("the relay is ready", lambda: guest("curl -sSfi 127.0.0.1:9181/readyz"))
    stop("relay")
    guest("docker start relay")
    shop.expect_delivery()
    summary = shop.finish()
    stop("relay")
    return summary


def make_stand_ins() -> None:
    put("make-postgres-image.sh", Path(__file__).with_name("make-postgres-image.sh"))
    guest("sh make-postgres-image.sh")
    # Compose builds nothing if an image has the name of the folder and the service.
    guest(f"docker tag {IMAGE} checkout-relay")


def follow_compose_page() -> None:
    page = (CHECKOUT / "samples/compose/README.md").read_text()
    put("checkout/compose.yaml", re.findall(r"(?s)```yaml\n(.*?)```", page)[0])
    put("checkout/compose.override.yaml", OVERRIDE)
    commands = re.findall(r"(?s)```sh\n(.*?)```", page)[0]
    # A reader follows the log until the event appears.
    before, after = re.split(r"docker compose logs --follow relay.*", commands)
    guest(f"cd checkout\n{before}")
    logs = "cd checkout; docker compose logs relay"
    wait_until("the relay prints the event", lambda: '"order-42"' in guest(logs))
    guest(f"cd checkout\n{after}")
