-- Records the schema's version. This file runs last, and can run again to restore deleted rows.

-- The highest version in this table is the version of the schema.
CREATE TABLE IF NOT EXISTS postrider_migration (
    version    INTEGER PRIMARY KEY,
    applied_ms INTEGER NOT NULL
) STRICT;
--> statement-breakpoint

-- An older Postrider program may use a newer schema if the program was built for at least the
-- schema version in compatible_from. This lets old relays keep running during an upgrade.
CREATE TABLE IF NOT EXISTS postrider_compatibility (
    version         INTEGER PRIMARY KEY,
    compatible_from INTEGER NOT NULL
) STRICT;
--> statement-breakpoint

INSERT OR IGNORE INTO main.postrider_migration (version, applied_ms)
SELECT column1, CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)
FROM (VALUES (1), (2), (3), (4), (5), (6), (7));
--> statement-breakpoint

INSERT OR IGNORE INTO main.postrider_compatibility VALUES (3, 3), (4, 3), (5, 3), (6, 3), (7, 3);
