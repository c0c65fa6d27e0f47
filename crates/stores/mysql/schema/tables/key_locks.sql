-- Rows that exist only to be locked. Transactions that append to the same event key take turns, so
-- that the key's events are numbered in the order of their commits.

-- An append locks its event key's row here until the transaction ends. Retention deletes the row
-- when it deletes the key's last event.
CREATE TABLE IF NOT EXISTS postrider_keys (
    -- A key's row has eight bytes of the key's SHA-256. A second row with only the first seven
    -- bytes keeps gap locks away from other keys, as postrider_lock_key explains.
    hash VARBINARY(8) NOT NULL PRIMARY KEY,
    used_ms BIGINT NOT NULL,
    -- Every append flips this flag, so that it modifies the row even if used_ms stays the same.
    is_odd BOOL NOT NULL DEFAULT FALSE
) ENGINE = InnoDB;

-- Each event key hashes to one of 65,536 slots. Appends take a shared lock on their key's slot. A
-- relay takes an exclusive lock to keep them out while it moves delayed events to the outbox.
CREATE TABLE IF NOT EXISTS postrider_key_locks (slot INT NOT NULL PRIMARY KEY) ENGINE = InnoDB;

-- All slots are inserted in advance, because only a row that exists can be locked. Under a stricter
-- isolation level, running this statement again would lock the existing slots.
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
INSERT IGNORE INTO postrider_key_locks (slot)
WITH RECURSIVE bytes (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM bytes WHERE n < 255)
SELECT high.n * 256 + low.n FROM bytes high CROSS JOIN bytes low
WHERE NOT EXISTS (SELECT 1 FROM postrider_key_locks WHERE slot = high.n * 256 + low.n)
ORDER BY 1;
COMMIT;

-- If a transaction inserts a row into postrider_keys and rolls back, InnoDB gives those that waited
-- for the row a gap lock, which blocks all new keys between the neighbouring rows. These 4,096
-- evenly spaced rows keep such gaps small, even while the table has few keys.
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
INSERT IGNORE INTO postrider_keys (hash, used_ms)
SELECT UNHEX(RPAD(LPAD(HEX(slot), 4, '0'), 16, '0')), 0 FROM postrider_key_locks
WHERE slot % 16 = 0 ORDER BY slot;
COMMIT;
