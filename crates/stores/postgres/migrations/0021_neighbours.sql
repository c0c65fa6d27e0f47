DO $do$
DECLARE
    before text := current_setting('lock_timeout');
BEGIN
    PERFORM set_config('lock_timeout', '2s', true);
    -- A table without an identity refuses deletes once a publication of all tables has it.
    ALTER TABLE {schema}.allowance REPLICA IDENTITY FULL;
    -- A vacuum that shortens the table would hold up writers, and queries on a standby.
    ALTER TABLE {schema}.key_lock SET (vacuum_truncate = false);
    -- An expiry that lies further ahead than this shows that the clock was set back.
    ALTER TABLE {schema}.relay ADD COLUMN IF NOT EXISTS ttl_ms float8;
    -- By default, renewals alone would have these tables analyzed every minute or two, which writes
    -- pages of the catalog to the log. Many partitions still reach this number within minutes.
    ALTER TABLE {schema}.lease SET (autovacuum_analyze_threshold = 50000);
    ALTER TABLE {schema}.relay SET (autovacuum_analyze_threshold = 50000);
    PERFORM set_config('lock_timeout', before, true);
EXCEPTION WHEN lock_not_available THEN
    RAISE EXCEPTION 'a dump or another open transaction blocks the upgrade; run it again when that'
        ' has ended' USING ERRCODE = 'lock_not_available';
END
$do$;
