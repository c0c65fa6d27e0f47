-- Creates the tables for the schema's version, and for the events and documents that applications
-- write.

if serverproperty(N'BabelfishVersion') is null
    and exists (select 1 from sys.databases where name = db_name() and compatibility_level < 130)
    throw 77204, N'changefeed: openjson is missing; set COMPATIBILITY_LEVEL to 130 or more', 1;
go

if object_id(N'[changefeed].[migration]', N'U') is null
    create table [changefeed].[migration] (
        version    int          not null primary key,
        applied_at datetime2(3) not null default (sysutcdatetime())
    );
go

-- A program may use schema version [version] if it was built for at least version compatible_from.
-- This lets old relays keep running after an upgrade.
if object_id(N'[changefeed].[compatibility]', N'U') is null
    create table [changefeed].[compatibility] (
        version         int not null primary key,
        compatible_from int not null
    );
go

-- Appended events wait here until a reader gives them positions and moves them to [feed:outbox].
if object_id(N'[changefeed].[outbox]', N'U') is null
begin
    create table [changefeed].[outbox] (
        shard_id       int              not null,
        order_sequence bigint           not null default (next value for [changefeed].[sequence]),
        time_hint      datetime2(3)     not null default (sysutcdatetime()),
        id             uniqueidentifier not null,
        [key]          nvarchar(1024)   collate Latin1_General_BIN2 not null,
        topic          nvarchar(255)    collate Latin1_General_BIN2 not null,
        type           nvarchar(255)    collate Latin1_General_BIN2 not null,
        content_type   nvarchar(255)    collate Latin1_General_BIN2 not null,
        -- The headers are a JSON object whose values are strings.
        headers        nvarchar(max)    collate Latin1_General_BIN2 null,
        payload        varbinary(max)   not null,
        appended_at    datetime2(3)     not null default (sysutcdatetime()),
        primary key (shard_id, order_sequence)
    );
end;
go

-- The procedure [appended] finds a transaction's own events by this column. It is added separately,
-- because Babelfish has no current_transaction_id().
if serverproperty(N'BabelfishVersion') is null and not exists (select 1 from sys.columns
        where object_id = object_id(N'[changefeed].[outbox]', N'U') and name = N'transaction_id')
    exec (N'alter table [changefeed].[outbox]
        add transaction_id bigint null default (current_transaction_id())');
go

if object_id(N'[changefeed].[feed:outbox]', N'U') is null
begin
    create table [changefeed].[feed:outbox] (
        shard_id     int              not null,
        ulid         binary(16)       not null,
        id           uniqueidentifier not null,
        [key]        nvarchar(1024)   collate Latin1_General_BIN2 not null,
        topic        nvarchar(255)    collate Latin1_General_BIN2 not null,
        type         nvarchar(255)    collate Latin1_General_BIN2 not null,
        content_type nvarchar(255)    collate Latin1_General_BIN2 not null,
        headers      nvarchar(max)    collate Latin1_General_BIN2 null,
        payload      varbinary(max)   not null,
        appended_at  datetime2(3)     not null,
        primary key (shard_id, ulid)
    );
end;
go

-- Records the ids of appended events, so that a second append with the same id is detected.
if object_id(N'[changefeed].[event_id]', N'U') is null
begin
    create table [changefeed].[event_id] (
        id          uniqueidentifier not null primary key,
        appended_at datetime2(3)     not null default (sysutcdatetime()),
        -- This is 1 if Postrider generated the id, and 0 or null if the caller supplied it.
        is_made     bit              null
    );
    create index event_id_age on [changefeed].[event_id] (appended_at);
end;
go

-- This table's only row holds the outbox's unique id, and the range of partitions that new events
-- go to.
if object_id(N'[changefeed].[store]', N'U') is null
    create table [changefeed].[store] (
        only_row        int              not null primary key check (only_row = 1),
        store_id        uniqueidentifier not null,
        generation      int              not null,
        first_partition int              not null,
        partition_count int              not null check (partition_count between 1 and 1024)
    );
go

-- A partition holds the keys whose hash modulo count_no is index_no. raise_partitions adds a new
-- generation of partitions, after which those of earlier generations get no more events.
if object_id(N'[changefeed].[partition]', N'U') is null
    create table [changefeed].[partition] (
        number     int not null primary key,
        index_no   int not null,
        count_no   int not null,
        generation int not null,
        unique (count_no, index_no)
    );
go

-- Holds delayed events until their time not_before. The clustered key begins with key_hash, so that
-- moving one key's events to the outbox never waits for row locks on another key's.
if object_id(N'[changefeed].[later]', N'U') is null
begin
    create table [changefeed].[later] (
        key_hash       bigint           not null,
        not_before     datetime2(7)     not null,
        number         bigint           not null identity (1, 1),
        id             uniqueidentifier not null unique,
        [key]          nvarchar(1024)   collate Latin1_General_BIN2 not null,
        topic          nvarchar(255)    collate Latin1_General_BIN2 not null,
        type           nvarchar(255)    collate Latin1_General_BIN2 not null,
        content_type   nvarchar(255)    collate Latin1_General_BIN2 not null,
        headers        nvarchar(max)    collate Latin1_General_BIN2 null,
        payload        varbinary(max)   not null,
        appended_at    datetime2(3)     not null default (sysutcdatetime()),
        transaction_id bigint           null,
        primary key (key_hash, not_before, number)
    );
    create index later_due on [changefeed].[later] (not_before, number);
end;
go

-- Holds the documents that an application saves together with their events. Listings are paged by
-- the column number, and so come in order of creation.
if object_id(N'[changefeed].[document]', N'U') is null
begin
    create table [changefeed].[document] (
        number        bigint         not null identity (1, 1) primary key,
        partition_key nvarchar(255)  collate Latin1_General_BIN2 not null,
        id            nvarchar(255)  collate Latin1_General_BIN2 not null,
        type          nvarchar(255)  collate Latin1_General_BIN2 not null,
        data          varbinary(max) not null,
        -- The document expires this many seconds after written_at. With -1 it never expires.
        ttl           bigint         not null check (ttl = -1 or ttl > 0),
        deleted       bit            not null,
        written_at    datetime2(3)   not null default (sysutcdatetime()),
        etag          rowversion     not null,
        unique nonclustered (partition_key, id)
    );
    create index document_type on [changefeed].[document] (type, number);
    create index document_age on [changefeed].[document] (ttl, written_at);
end;
go
