-- Every program that runs on version 20 runs on this one.
INSERT INTO {schema}.compatibility
SELECT 21, c.compatible_from FROM {schema}.compatibility AS c WHERE c.version = 20;
