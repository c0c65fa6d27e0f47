"""Makes PostgreSQL refuse a transaction only when it commits."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from .stores import Store

# A rollback does not undo a sequence, so it counts the failures.
TRIGGER = """
CREATE SEQUENCE tried_commits;
CREATE FUNCTION refuse_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    IF nextval('tried_commits') <= {times} THEN RAISE 'the kit refuses this commit'; END IF;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER refuse_commit AFTER INSERT ON {table} INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION refuse_commit()"""


@contextmanager
def fail_commits(store: Store, table: str, times: int = 10**9) -> Iterator[Callable[[], int]]:
    """Fails the first commits that add a row to the table. Yields what counts all such commits."""
    store.query(TRIGGER.format(table=table, times=times))
    try:
        yield lambda: int(store.query("SELECT last_value * is_called::int FROM tried_commits"))
    finally:
        store.query("DROP FUNCTION refuse_commit CASCADE; DROP SEQUENCE tried_commits")
