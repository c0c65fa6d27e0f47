-- Creates the tables in which relays keep their leases, checkpoints, dead letters and history.

-- A lease gives one relay the right to deliver a partition. Its epoch rises whenever it is
-- acquired. The row stays after a release or expiry, so that no epoch is used twice.
if object_id(N'[changefeed].[lease]', N'U') is null
    create table [changefeed].[lease] (
        group_name  nvarchar(255) collate Latin1_General_BIN2 not null,
        [partition] nvarchar(32)  collate Latin1_General_BIN2 not null,
        holder      nvarchar(255) collate Latin1_General_BIN2 not null,
        epoch       bigint        not null,
        released    bit           not null,
        expires_at  datetime2(3)  not null,
        primary key (group_name, [partition])
    );
go

-- Lists the running relays of each group, so that they can divide the partitions among themselves.
if object_id(N'[changefeed].[relay]', N'U') is null
    create table [changefeed].[relay] (
        group_name nvarchar(255) collate Latin1_General_BIN2 not null,
        relay      nvarchar(255) collate Latin1_General_BIN2 not null,
        expires_at datetime2(3)  not null,
        -- The relay's time to live. An expires_at much further ahead than this shows that the
        -- server's clock was set back.
        ttl_ms     int           null,
        primary key nonclustered (group_name, relay)
    );
go

if object_id(N'[changefeed].[checkpoint]', N'U') is null
    create table [changefeed].[checkpoint] (
        consumer    nvarchar(255) collate Latin1_General_BIN2 not null,
        [partition] nvarchar(32)  collate Latin1_General_BIN2 not null,
        -- The position is null if the row was created, for example for a dead letter, before the
        -- consumer saved its first checkpoint.
        position    binary(16)    null,
        published   bigint        not null default (0),
        dropped     bigint        not null default (0),
        ended       bit           not null default (0),
        -- The relay group that last advanced this checkpoint. The consumer cannot be removed while
        -- that group holds the partition's lease.
        lease_group nvarchar(255) collate Latin1_General_BIN2 null,
        updated_at  datetime2(3)  not null default (sysutcdatetime()),
        filtered    bigint        not null default (0),
        primary key (consumer, [partition])
    );
go

if object_id(N'[changefeed].[dead_letter]', N'U') is null
begin
    create table [changefeed].[dead_letter] (
        number       bigint           not null identity (1, 1) primary key,
        consumer     nvarchar(255)    collate Latin1_General_BIN2 not null,
        [partition]  nvarchar(32)     collate Latin1_General_BIN2 not null,
        position     binary(16)       not null,
        state        varchar(8)       not null
            check (state in ('parked', 'waiting', 'requeued', 'skipped')),
        reason       nvarchar(max)    not null,
        attempts     bigint           not null,
        parked_at    datetime2(3)     not null default (sysutcdatetime()),
        updated_at   datetime2(3)     not null default (sysutcdatetime()),
        -- This is when the event was appended, in milliseconds since 1970.
        appended_ms  bigint           not null,
        -- If the stored event could not be decoded, this says why, and payload holds its raw bytes.
        malformed    nvarchar(max)    null,
        -- Searches by key use this hash, because the key itself is too long for an index.
        key_hash     bigint           null,
        id           uniqueidentifier null,
        [key]        nvarchar(1024)   collate Latin1_General_BIN2 null,
        topic        nvarchar(255)    collate Latin1_General_BIN2 null,
        type         nvarchar(255)    collate Latin1_General_BIN2 null,
        content_type nvarchar(255)    collate Latin1_General_BIN2 null,
        headers      nvarchar(max)    collate Latin1_General_BIN2 null,
        payload      varbinary(max)   not null,
        attempt_log  nvarchar(max)    null,
        unique (consumer, [partition], position)
    );
    create index dead_letter_key
        on [changefeed].[dead_letter] (consumer, [partition], key_hash, number);
    create index dead_letter_state on [changefeed].[dead_letter] (state, consumer, [partition]);
end;
go

-- Holds small JSON texts: the sinks and the operators' controls, and what each relay reports. A
-- write names the version that it replaces, so that it cannot undo a concurrent one.
if object_id(N'[changefeed].[relay_record]', N'U') is null
    create table [changefeed].[relay_record] (
        kind           nvarchar(64)  collate Latin1_General_BIN2 not null,
        name           nvarchar(255) collate Latin1_General_BIN2 not null,
        record_version bigint        not null,
        content        nvarchar(max) not null,
        written_at     datetime2(3)  not null default (sysutcdatetime()),
        primary key (kind, name)
    );
go

-- Tells who did what.
if object_id(N'[changefeed].[history]', N'U') is null
    create table [changefeed].[history] (
        number     bigint        not null primary key check (number > 0),
        written_at datetime2(3)  not null default (sysutcdatetime()),
        entry      nvarchar(max) not null
    );
go

-- Relays share a sink's rate limit by reserving time in which to send. until_us is the end of the
-- latest reservation, in microseconds since 1970.
if object_id(N'[changefeed].[sink_rate]', N'U') is null
    create table [changefeed].[sink_rate] (
        consumer nvarchar(255) collate Latin1_General_BIN2 not null primary key,
        until_us bigint        not null
    );
go
