-- Creates the schema, the sequence, and the list of feeds.

if not exists (select 1 from sys.schemas where quotename(name) = N'[changefeed]')
    exec (N'create schema [changefeed]');
go

-- The table [feed] lists the feeds that setup_feed has created. All feeds share one sequence, which
-- numbers outbox rows and the events of serialised writers. On Babelfish the sequence has no cache,
-- because each session would cache a range of its own, and a later row could get a lower number.
if object_id(N'[changefeed].[feed]', N'U') is null
begin
    declare @sequence nvarchar(400) = N'create sequence [changefeed].[sequence] as bigint '
        + N'start with 1 increment by 1 '
        + case when serverproperty(N'BabelfishVersion') is null then N'cache 10000'
            else N'cache 1' end;
    exec sp_executesql @sequence;

    create table [changefeed].[feed] (
        feed_id        int           not null identity (1, 1) primary key,
        -- The suffix in the names of the feed's objects, as in [outbox:schema.table]. find_table
        -- shortens a suffix of over 100 characters.
        name           nvarchar(100) not null unique,
        -- The user's table, in the form [schema].[table].
        table_name     nvarchar(520) not null,
        -- This is 1 if the feed has an outbox table, and 0 if it has only serialised writers.
        outbox         bit           not null,
        shard_key_type nvarchar(30)  not null,
        -- An event's time_hint counts as at most this many milliseconds ahead of the server's
        -- clock.
        max_ahead_ms   bigint        not null,
        created_at     datetime2(3)  not null default (sysutcdatetime())
    );
end;
go

-- both_modes is 1 for a feed that has an outbox table and also serialised writers. positions is
-- 'ulid' or 'integer'. These columns are added separately, because an earlier release may have
-- created the table without them, and feeds record no schema version that would show this.
if not exists (select 1 from sys.columns
        where object_id = object_id(N'[changefeed].[feed]', N'U') and name = N'both_modes')
    exec (N'alter table [changefeed].[feed] add both_modes bit not null default (0)');
if not exists (select 1 from sys.columns
        where object_id = object_id(N'[changefeed].[feed]', N'U') and name = N'positions')
    exec (N'alter table [changefeed].[feed]
        add positions nvarchar(10) not null default (N''ulid'')');
go
