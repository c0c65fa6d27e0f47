-- Adds the columns that tables from before schema version 4 lack.

ALTER TABLE postrider_checkpoint ADD COLUMN filtered INTEGER NOT NULL DEFAULT 0;
--> statement-breakpoint

ALTER TABLE postrider_dead_letter ADD COLUMN attempt_log TEXT;
