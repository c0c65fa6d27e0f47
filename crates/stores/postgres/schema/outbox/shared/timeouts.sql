-- Checks the server timeouts that limit how long a crashed or unreachable client keeps its locks.

-- Converts a setting such as '30s' to milliseconds. `unit` applies if the value names no unit.
CREATE OR REPLACE FUNCTION {schema}.setting_ms(value text, unit text) RETURNS numeric
LANGUAGE sql IMMUTABLE STRICT PARALLEL SAFE
RETURN substring(value FROM E'^\\s*([0-9.]+)')::numeric
    * CASE coalesce(substring(value FROM '[a-z]+'), unit)
        WHEN 'us' THEN 0.001 WHEN 's' THEN 1000 WHEN 'min' THEN 60000 WHEN 'h' THEN 3600000
        WHEN 'd' THEN 86400000 ELSE 1 END;

-- Lists the timeouts that are off or too long for a writing `role`, each with its value and advice.
-- These timeouts limit how long a dead client can hold its locks. No rows means that all are fine.
--
-- It reads the settings of the role and the database, then those of the server. If the current
-- connection overrides a setting, the server's value is not visible, and the row says so.
CREATE OR REPLACE FUNCTION {schema}.check_settings(role name DEFAULT current_user)
RETURNS TABLE (setting text, value text, advice text) LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp AS $body$
    WITH wanted (name, most_ms, advice) AS (VALUES
        ('idle_in_transaction_session_timeout', 60000,
            'a client that disappears during a transaction keeps its locks until the server'
                ' notices; set this parameter to 30s for the roles that write'),
        ('tcp_user_timeout', 120000,
            'the server resends data to a dead client for many minutes; set this parameter to 30s'),
        ('tcp_keepalives_idle', 120000,
            'the server waits a long time before it probes an idle connection; set this parameter'
                ' to 30s'),
        ('client_connection_check_interval', 60000,
            'a long statement keeps running after its client has disappeared; set this parameter'
                ' to 10s')
    ), own AS (
        -- The most specific setting wins: the role's in this database, the role's, the database's.
        SELECT DISTINCT ON (n) split_part(c, '=', 1) AS n, substr(c, strpos(c, '=') + 1) AS v
        FROM pg_db_role_setting AS s
        CROSS JOIN LATERAL unnest(s.setconfig) AS c
        CROSS JOIN LATERAL split_part(c, '=', 1) AS n
        WHERE s.setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = $1))
            AND s.setdatabase IN (0, (SELECT oid FROM pg_database
                WHERE datname = current_database()))
        ORDER BY n, s.setrole = 0, s.setdatabase = 0
    ), found AS (
        SELECT w.*, s.unit, CASE
            WHEN o.v IS NOT NULL THEN o.v
            WHEN s.source IN ('client', 'session', 'interactive', 'user', 'database user') THEN NULL
            ELSE s.setting END AS v
        FROM wanted w JOIN pg_settings s ON s.name = w.name LEFT JOIN own o ON o.n = w.name
    )
    SELECT f.name::text, coalesce(f.v, 'not visible from this connection'), f.advice::text
    FROM found f
    WHERE f.v IS NULL OR {schema}.setting_ms(f.v, f.unit) NOT BETWEEN 1 AND f.most_ms
    ORDER BY f.name
$body$;
