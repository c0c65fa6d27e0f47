-- Whoever waits for a new key that is rolled back gets a lock on the gap around it. These 4,096
-- rows keep that gap small, also while there are few keys.
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
INSERT IGNORE INTO postrider_keys (hash, used_ms)
SELECT UNHEX(RPAD(LPAD(HEX(slot), 4, '0'), 16, '0')), 0 FROM postrider_key_locks
WHERE slot % 16 = 0 ORDER BY slot;
COMMIT;
