-- Reads the database settings about which Postrider warns the operator. It holds no lock
-- afterwards.
select convert(int, is_read_committed_snapshot_on) as snapshots,
    -- Babelfish reports level 120 but has OPENJSON, which is the reason for requiring level 130.
    case when serverproperty(N'BabelfishVersion') is null then convert(int, compatibility_level)
        else 130 end as compatibility,
    [changefeed].[has_public_locks]() as public_locks
from sys.databases
where name = db_name();
