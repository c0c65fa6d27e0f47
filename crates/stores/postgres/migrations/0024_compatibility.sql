-- A rolling upgrade works only from the previous version.
INSERT INTO {schema}.compatibility VALUES (24, 23);
