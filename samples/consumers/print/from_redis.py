"""Prints each event: python3 from_redis.py redis://127.0.0.1:6379 events:orders"""

import sys

import redis

seen = set()  # lost at a restart; an inbox is not


def main(url: str, stream: str) -> None:
    server = redis.Redis.from_url(url)
    try:
        server.xgroup_create(stream, "printer", id="0", mkstream=True)
    except redis.ResponseError as error:
        if "BUSYGROUP" not in str(error):
            raise
    print("ready", flush=True)
    last = "0"  # start with the entries that this consumer has read but not acknowledged
    while True:
        answer = server.xreadgroup("printer", "one", {stream: last}, count=100, block=5000)
        entries = answer[0][1] if answer else []
        if not entries:
            last = ">"  # from now on, read new entries
        for entry, fields in entries:
            event_id = fields[b"id"].decode()
            if event_id not in seen:
                key = fields[b"key"].decode()
                print(event_id, fields[b"type"].decode(), repr(key), fields[b"payload"], flush=True)
                seen.add(event_id)
            server.xack(stream, "printer", entry)


main(*sys.argv[1:3])
