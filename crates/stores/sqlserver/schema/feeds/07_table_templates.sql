-- Stores the templates of the tables that each feed has. These and the following files' templates
-- use the placeholders below, which make_feed fills in.
--
--   {T}, {T_text}    the feed's name, escaped for brackets or for a string literal
--   {outbox}         the quoted name of the feed's outbox table
--   {S}              the type of shard_id
--   {S_default}      a column default of 0, if that type is numeric
--   {S_parameter}    a parameter default of 0, if that type is numeric
--   {K}, {O}         the key columns of the user's table, without and with the alias o
--   {K_definitions}  the key columns with their types
--   {K_equal}        a condition that the key columns of the aliases o and b are equal
--   {P}, {P_type}    the name and type of the position column
--   {integers}       1 if positions are integers, and 0 if they are ULIDs
--   {lock}           the procedure with which lock_feed locks a shard
--   {feed_id}, {max_ahead_ms}  the values in the feed's row of the table [feed]
--
-- Integer positions reuse the code for ULIDs: the time is always 0, and the counter starts at 1.

drop table if exists [changefeed].[template];
go

-- Each row holds the CREATE statement of one table, procedure or function that a feed needs.
-- make_feed fills in the statement's placeholders for a feed, and runs it.
create table [changefeed].[template] (
    name       nvarchar(30)  not null,
    -- make_feed creates a feed's objects in this order, and teardown_feed drops them in reverse.
    position   int           not null primary key,
    kind       nvarchar(10)  not null,
    outbox     bit           not null,
    serialized bit           not null,
    -- The template applies only to feeds with this kind of position: 'ulid', 'integer' or 'any'.
    positions  nvarchar(10)  not null,
    text       nvarchar(max) not null
);
go

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'state', 1, N'table', 1, 1, N'any', N'
create table [changefeed].[state:{T}] (
    shard_id  {S}        not null primary key,
    -- These are the upper and lower 64 bits of the shard''s next unused ULID.
    ulid_high bigint     not null,
    ulid_low  bigint     not null,
    -- The position of the newest event that was pruned. Cursors below it are refused.
    horizon   {P_type}   null
);
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'outbox', 2, N'table', 1, 0, N'any', N'
create table {outbox} (
    shard_id       {S}          not null{S_default},
    order_sequence bigint       not null default (next value for [changefeed].[sequence]),
    time_hint      datetime2(3) not null default (sysutcdatetime()),
    {K_definitions},
    primary key (shard_id, order_sequence)
);
');

insert into [changefeed].[template] (name, position, kind, outbox, serialized, positions, text)
values (N'feed', 3, N'table', 1, 0, N'any', N'
create table [changefeed].[feed:{T}] (
    shard_id {S}        not null,
    {P}      {P_type}   not null,
    {K_definitions},
    primary key (shard_id, {P})
);
');
go
