"""Prints each event: python3 from_nats.py nats://127.0.0.1:4222 EVENTS"""

import asyncio
import sys
from urllib.parse import unquote

import nats

seen = set()  # lost at a restart; an inbox is not


async def main(url: str, stream: str) -> None:
    connection = await nats.connect(url)
    consumer = await connection.jetstream().pull_subscribe("", durable="printer", stream=stream)
    print("ready", flush=True)
    while True:
        try:
            messages = await consumer.fetch(100, timeout=5)
        except nats.errors.TimeoutError:
            continue
        for message in messages:
            headers = message.headers
            event_id = headers["Nats-Msg-Id"]
            if event_id not in seen:
                key = unquote(headers["postrider-key"])
                print(
                    event_id,
                    unquote(headers["postrider-type"]),
                    repr(key),
                    message.data,
                    flush=True,
                )
                seen.add(event_id)
            await message.ack()


asyncio.run(main(*sys.argv[1:3]))
