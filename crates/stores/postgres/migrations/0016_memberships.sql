-- What adopt_table has changed in publications: see routines/wal.sql.

-- Maps each row of pg_publication_rel that it made to the first one that this row continues. Both
-- are written as oid:xmin.
ALTER TABLE {schema}.adopted ADD COLUMN memberships jsonb NOT NULL DEFAULT '{}';
