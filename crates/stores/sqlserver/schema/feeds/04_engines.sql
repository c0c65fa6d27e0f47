-- Creates the functions that need one definition for SQL Server, and another for Babelfish, which
-- runs T-SQL on PostgreSQL.

drop function if exists [changefeed].[join_ulid];
drop function if exists [changefeed].[lock_token];
drop function if exists [changefeed].[token_holds];
drop function if exists [changefeed].[sees_the_past];
go

-- SQL Server and Azure SQL get these three functions. Babelfish gets its own in the next batch.
if serverproperty(N'BabelfishVersion') is null
begin
    -- Joins two 64-bit halves into a 16-byte ULID, with the most significant byte first.
    exec (N'create function [changefeed].[join_ulid](@high bigint, @low bigint) returns binary(16)
as
begin
    return convert(binary(16), convert(binary(8), @high) + convert(binary(8), @low));
end');

    -- Returns a token that identifies the current transaction. lock_feed saves the token in the
    -- session context, so that token_holds can later check that the same transaction is still open.
    exec (N'create function [changefeed].[lock_token](@resource nvarchar(255))
returns nvarchar(255)
as
begin
    return convert(nvarchar(255), current_transaction_id());
end');

    exec (N'create function [changefeed].[token_holds](@token nvarchar(255)) returns bit
as
begin
    return case when @token = convert(nvarchar(255), current_transaction_id()) then 1 else 0 end;
end');
end;
go

-- Babelfish needs its own join_ulid, lock_token and token_holds, because its + adds binary values
-- as numbers, and it has no current_transaction_id().
if serverproperty(N'BabelfishVersion') is not null
begin
    -- Builds the ULID as the text of a uniqueidentifier, and converts that to binary. The
    -- conversion reorders the first eight bytes, so @order lists them in the order that cancels
    -- this out.
    exec (N'create function [changefeed].[join_ulid](@high bigint, @low bigint) returns binary(16)
as
begin
    declare @high_bytes binary(8) = convert(binary(8), @high),
        @low_bytes binary(8) = convert(binary(8), @low);
    declare @digits char(16) = ''0123456789ABCDEF'', @order char(16) = ''4321658701234567'';
    declare @text varchar(36) = '''', @byte_number int = 1, @offset int, @byte int;
    while @byte_number <= 16
    begin
        set @offset = convert(int, substring(@order, @byte_number, 1));
        set @byte = case when @byte_number <= 8
            then convert(int, substring(@high_bytes, @offset, 1))
            else convert(int, substring(@low_bytes, @offset + 1, 1)) end;
        set @text = @text + substring(@digits, @byte / 16 + 1, 1)
            + substring(@digits, @byte % 16 + 1, 1)
            + case when @byte_number in (4, 6, 8, 10) then ''-'' else '''' end;
        set @byte_number = @byte_number + 1;
    end;
    return convert(binary(16), convert(uniqueidentifier, @text));
end');

    exec (N'create function [changefeed].[lock_token](@resource nvarchar(255))
returns nvarchar(255)
as
begin
    return @resource;
end');

    exec (N'create function [changefeed].[token_holds](@token nvarchar(255)) returns bit
as
begin
    if applock_mode(''public'', @token, ''Transaction'') = ''Exclusive''
        return 1;
    return 0;
end');
end;
go

-- Returns 1 under SNAPSHOT isolation (level 5). Such a session may read data from before it got a
-- lock, so the lock would not protect its reads. A session needs no permission to see its own row
-- in sys.dm_exec_sessions.
if serverproperty(N'BabelfishVersion') is null
    exec (N'create function [changefeed].[sees_the_past]() returns bit
as
begin
    if exists (select 1 from sys.dm_exec_sessions as s
        where s.session_id = @@spid and s.transaction_isolation_level = 5)
        return 1;
    return 0;
end');
go

-- Returns 1 if the transaction reads from one snapshot. Babelfish implements SNAPSHOT isolation as
-- PostgreSQL's REPEATABLE READ, so this checks PostgreSQL's setting.
if serverproperty(N'BabelfishVersion') is not null
    exec (N'create function [changefeed].[sees_the_past]() returns bit
as
begin
    if current_setting(''transaction_isolation'') in (''repeatable read'', ''serializable'')
        return 1;
    return 0;
end');
go

-- Checks join_ulid against known results, and stops the installation if they differ. Wrong ULIDs
-- would otherwise put events out of order without any error.
if [changefeed].[join_ulid](72623859790382856, -8637548506983584830)
        <> 0x0102030405060708882143658709ABC2
    or [changefeed].[join_ulid](109620222033985535, -4611686018427387905)
        <> 0x01857302DA88FFFFBFFFFFFFFFFFFFFF
    throw 77114, N'changefeed: this server builds ULIDs wrongly and is not supported', 1;
go
