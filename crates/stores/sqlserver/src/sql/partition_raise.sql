-- Raises the number of partitions to @P1. The procedure waits for open transactions that have
-- appended, and blocks new appends until it commits.
exec [changefeed].[raise_partitions] @P1;
