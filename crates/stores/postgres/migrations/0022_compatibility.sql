-- Every program that runs on version 21 runs on this one.
INSERT INTO {schema}.compatibility
SELECT 22, c.compatible_from FROM {schema}.compatibility AS c WHERE c.version = 21;
