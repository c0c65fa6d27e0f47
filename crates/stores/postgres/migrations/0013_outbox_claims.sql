-- The role that gave an id; NULL for ids from before this version.
ALTER TABLE {schema}.{outbox_given} ADD COLUMN writer text;
