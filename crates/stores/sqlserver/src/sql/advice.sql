-- How the database is set up, as far as it makes a difference here. Takes no lock.
select convert(int, is_read_committed_snapshot_on) as snapshots,
    -- Babelfish reports 120, and has openjson all the same.
    case when serverproperty(N'BabelfishVersion') is null then convert(int, compatibility_level)
        else 130 end as compatibility,
    [changefeed].[has_public_locks]() as public_locks
from sys.databases
where name = db_name();
