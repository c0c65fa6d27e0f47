-- Adds the column that tables from before schema version 5 lack.

ALTER TABLE postrider_relay ADD COLUMN ttl_ms INTEGER;
