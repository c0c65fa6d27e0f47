-- Returns the outbox's unique id, or no row if create_partitions has not run yet. It holds no lock
-- afterwards.
select store_id from [changefeed].[store];
