-- Tells when a row was written, from its xmin.
--
-- A frozen row keeps its 32-bit xmin while the cluster's ids wrap around. So for half of each cycle
-- of 2^32 transactions, an old row seems to come from the future. These functions take it for old.
--
-- Invariant: no other file compares the order of 32-bit transaction ids.

-- Converts a 32-bit transaction id to the newest 64-bit id that it can stand for. Open transactions
-- may be ahead of the snapshot, so it allows for 2^20 ids that have not ended yet.
CREATE OR REPLACE FUNCTION {schema}.widen_xid(recent xid) RETURNS xid8
LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS $body$
    SELECT greatest(0, n + 1048576 - ((n + 1048576 - recent::text::bigint) & 4294967295))
        ::text::xid8
    FROM CAST(pg_snapshot_xmax(pg_current_snapshot())::text AS bigint) AS n
$body$;

-- Returns whether a row with the xmin `version` was inserted or updated by a transaction whose id
-- is newer than `own`.
CREATE OR REPLACE FUNCTION {schema}.is_newer_version(version xid, own xid8) RETURNS boolean
LANGUAGE sql STABLE RETURN age(version) >= 0 AND age(version) < age(own::xid);

-- Returns whether a row with the xmin `version` may have been written by the transaction `since`
-- or a later one. Like widen_xid, it allows for 2^20 ids that have not ended yet.
CREATE OR REPLACE FUNCTION {schema}.may_be_newer_version(version xid, since xid8) RETURNS boolean
LANGUAGE sql STABLE RETURN age(version) >= -1048576 AND age(version) <= age(since::xid);

-- Returns `earlier` if it is older than the xmin `version`, and otherwise `version`.
CREATE OR REPLACE FUNCTION {schema}.choose_older_version(earlier xid, version xid) RETURNS xid
LANGUAGE sql STABLE RETURN CASE WHEN age(earlier) > age(version) THEN earlier ELSE version END;

-- Returns whether this transaction wrote a visible row with the xmin `version`. After a savepoint,
-- that is a later id than the transaction's own. If it is still in progress, it must be ours,
-- because nobody else could see the row.
CREATE OR REPLACE FUNCTION {schema}.is_own_version(version xid) RETURNS boolean
LANGUAGE plpgsql STABLE SET search_path = pg_catalog, pg_temp AS $body$
DECLARE
    own   bigint := pg_current_xact_id_if_assigned()::text::bigint;
    ahead bigint := (version::text::bigint - own) & 4294967295;
BEGIN
    IF own IS NULL OR ahead = 0 OR ahead >= 2147483648 THEN
        RETURN coalesce(ahead = 0, false);
    END IF;
    BEGIN
        RETURN coalesce(pg_xact_status((own + ahead)::text::xid8) = 'in progress', false);
    EXCEPTION WHEN invalid_parameter_value THEN
        -- No transaction has had this id yet, so the row is from an earlier cycle.
        RETURN false;
    END;
END
$body$;
