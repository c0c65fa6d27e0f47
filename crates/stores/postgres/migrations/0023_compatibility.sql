-- Every program that runs on version 22 runs on this one.
INSERT INTO {schema}.compatibility
SELECT 23, c.compatible_from FROM {schema}.compatibility AS c WHERE c.version = 22;
