"""Appends events to a SQLite outbox at a fixed rate. Each payload holds the time of its append."""
import itertools, os, sqlite3, sys, time

path, rate = sys.argv[1], int(sys.argv[2])
database = sqlite3.connect(path, isolation_level=None, timeout=60)
database.execute("PRAGMA synchronous = OFF")
parent, start = os.getppid(), time.monotonic()
for number in itertools.takewhile(lambda _: os.getppid() == parent, itertools.count()):
    time.sleep(max(0, start + number / rate - time.monotonic()))
    now = time.clock_gettime(time.CLOCK_MONOTONIC)
    database.execute(
        "INSERT INTO postrider_append (key, topic, type, content_type, payload)"
        " VALUES (?, 'a', 'A', 'application/json', ?)",
        (str(number % 16), '{"sent":%f}' % now),
    )
