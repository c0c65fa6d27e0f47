"""Reads the feed with ZeroEventHub. Run `pip install zeroeventhub` first."""

import asyncio
import os
import pathlib

import httpx
from zeroeventhub import FIRST_CURSOR, Client, Cursor


async def main() -> None:
    file = pathlib.Path("cursor")
    cursor = Cursor(0, file.read_text() if file.exists() else FIRST_CURSOR)
    headers = {"Authorization": "Bearer " + os.environ["FEED_TOKEN"]}
    async with httpx.AsyncClient(headers=headers, timeout=60) as http:
        client = Client(os.environ["FEED_URL"], 1, http)
        while True:
            before = cursor
            async for item in client.fetch_events([cursor], headers=["ce_subject", "ce_type"]):
                if isinstance(item, Cursor):
                    cursor = item
                else:
                    print(item.headers["ce_subject"], item.headers["ce_type"], flush=True)
            if cursor == before:
                await asyncio.sleep(1)
            else:
                pathlib.Path("cursor.new").write_text(cursor.cursor)
                os.replace("cursor.new", file)


asyncio.run(main())
