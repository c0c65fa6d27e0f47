"""Appends events to a SQLite outbox at a fixed rate. Each payload holds the time of its append."""
import itertools, os, sqlite3, sys, time

path, rate = sys.argv[1], int(sys.argv[2])
database = sqlite3.connect(path, isolation_level=None, timeout=60)
database.execute("PRAGMA synchronous = OFF")
parent, start = os.getppid(), time.monotonic()
start_ms = int(time.time() * 1000)
for number in itertools.takewhile(lambda _: os.getppid() == parent, itertools.count()):
    time.sleep(max(0, start + number / rate - time.monotonic()))
    now = time.clock_gettime(time.CLOCK_MONOTONIC)
    # There is one partition. The view postrider_append would take milliseconds to compute it.
    database.execute(
        "INSERT INTO postrider_outbox"
        " (partition, at_ms, id, key, topic, type, content_type, payload)"
        " SELECT first_partition, ?, randomblob(16), ?, 'a', 'A', 'application/json', ?"
        " FROM postrider_state",
        (start_ms + number, str(number % 16), b'{"sent":%f}' % now),
    )
