-- Creates the inbox, in which a receiver records the ids of handled events so that it can skip
-- duplicates.

if object_id(N'[changefeed].[inbox]', N'U') is null
begin
    create table [changefeed].[inbox] (
        consumer nvarchar(255)    collate Latin1_General_BIN2 not null,
        id       uniqueidentifier not null,
        seen_at  datetime2(3)     not null default (sysutcdatetime()),
        primary key (consumer, id)
    );
    create index inbox_seen on [changefeed].[inbox] (consumer, seen_at);
end;
go

-- Holds the cursor up to which each consumer has read a relay's HTTP feed.
if not exists (select 1 from sys.columns
        where object_id = object_id(N'[changefeed].[inbox_cursor]', N'U') and name = N'feed_cursor')
    exec sp_executesql N'create table [changefeed].[inbox_cursor] (
        consumer    nvarchar(255) collate Latin1_General_BIN2 not null primary key,
        feed_cursor nvarchar(max) collate Latin1_General_BIN2 not null)';
go
