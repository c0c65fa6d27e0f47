-- Creates the partitions of a new outbox, and does nothing if it has some. The procedure takes an
-- application lock, so concurrent calls create them only once.
exec [changefeed].[create_partitions] @P1;
