-- Creates the functions that encode texts as UTF-8, hash keys, and generate event ids.

drop function if exists [changefeed].[utf8];
drop function if exists [changefeed].[long_utf8];
drop function if exists [changefeed].[key_hash];
drop function if exists [changefeed].[uuid7];
go

-- Encodes a text as UTF-8, which SQL Server 2016 cannot do itself. An unpaired surrogate becomes
-- the replacement character U+FFFD.
if serverproperty(N'BabelfishVersion') is null
    exec (N'create function [changefeed].[utf8](@text nvarchar(1024)) returns varbinary(4096)
as
begin
    declare @utf16 varbinary(2048) = convert(varbinary(2048), @text);
    declare @bytes varbinary(4096) = 0x, @offset int = 1, @code_point int, @next_unit int;
    -- Printable ASCII has the same bytes in varchar as in UTF-8, so most keys skip the slow loop.
    if @text collate Latin1_General_BIN2 not like N''%[^ -~]%''
        return convert(varbinary(4096), convert(varchar(1024), @text collate Latin1_General_BIN2));
    while @offset < datalength(@utf16)
    begin
        set @code_point = convert(int, substring(@utf16, @offset + 1, 1)) * 256
            + convert(int, substring(@utf16, @offset, 1));
        set @next_unit = 0;
        if @code_point between 55296 and 56319 and @offset + 2 < datalength(@utf16)
            set @next_unit = convert(int, substring(@utf16, @offset + 3, 1)) * 256
                + convert(int, substring(@utf16, @offset + 2, 1));
        set @offset = @offset + 2;
        if @next_unit between 56320 and 57343
        begin
            set @code_point = 65536 + (@code_point - 55296) * 1024 + (@next_unit - 56320);
            set @offset = @offset + 2;
        end;
        if @code_point between 55296 and 57343
            set @code_point = 65533;
        if @code_point < 128
            set @bytes = @bytes + convert(binary(1), @code_point);
        if @code_point between 128 and 2047
            set @bytes = @bytes + convert(binary(1), 192 + @code_point / 64);
        if @code_point between 2048 and 65535
            set @bytes = @bytes + convert(binary(1), 224 + @code_point / 4096);
        if @code_point > 65535
            set @bytes = @bytes + convert(binary(1), 240 + @code_point / 262144)
                + convert(binary(1), 128 + @code_point / 4096 % 64);
        if @code_point > 2047
            set @bytes = @bytes + convert(binary(1), 128 + @code_point / 64 % 64);
        if @code_point > 127
            set @bytes = @bytes + convert(binary(1), 128 + @code_point % 64);
    end;
    return @bytes;
end');
go

-- long_utf8 encodes a text of any length as UTF-8. This fast version needs a UTF-8 collation (SQL
-- Server 2019 or later). It is dropped again if it encodes a sample wrongly, and the next batch
-- then creates the slow version.
declare @has_utf8 int = 0, @sample varbinary(8) = 0xE9000A003ED880DD;
if serverproperty(N'BabelfishVersion') is null
    exec sp_executesql N'select @has = count(*) from sys.fn_helpcollations() where name = @name',
        N'@has int output, @name nvarchar(128)', @has_utf8 output, N'Latin1_General_100_BIN2_UTF8';
if @has_utf8 = 1
begin
    exec (N'create function [changefeed].[long_utf8](@text nvarchar(max)) returns varbinary(max)
as
begin
    return convert(varbinary(max),
        convert(varchar(max), @text collate Latin1_General_100_BIN2_UTF8));
end');
    exec sp_executesql N'if [changefeed].[long_utf8](convert(nvarchar(4), @sample))
            <> 0xC3A90AF09FA680
        drop function [changefeed].[long_utf8]', N'@sample varbinary(8)', @sample;
end;
go

if serverproperty(N'BabelfishVersion') is null and object_id(N'[changefeed].[long_utf8]') is null
    exec (N'create function [changefeed].[long_utf8](@text nvarchar(max)) returns varbinary(max)
as
begin
    declare @utf16 varbinary(max) = convert(varbinary(max), @text), @offset int = 1, @size int;
    declare @bytes varbinary(max) = 0x, @part varbinary(max) = 0x;
    -- The loop stops after 16 MiB, because the caller refuses a larger payload anyway.
    while @offset < datalength(@utf16) and datalength(@bytes) <= 16777216
    begin
        -- The function utf8 takes at most 1,024 UTF-16 code units. A piece is one unit shorter if
        -- it would otherwise end inside a surrogate pair.
        set @size = case when substring(@utf16, @offset + 2047, 1) between 0xD8 and 0xDB then 2046
            else 2048 end;
        set @part = @part
            + [changefeed].[utf8](convert(nvarchar(1024), substring(@utf16, @offset, @size)));
        set @offset = @offset + @size;
        -- Each concatenation copies all of @bytes, so pieces are collected in @part and added 128
        -- KiB at a time.
        if datalength(@part) >= 131072
        begin
            set @bytes = @bytes + @part;
            set @part = 0x;
        end;
    end;
    return @bytes + @part;
end');
go

-- On Babelfish, long_utf8 calls PostgreSQL's convert_to, because + cannot concatenate binary values
-- there.
if serverproperty(N'BabelfishVersion') is not null
    exec (N'create function [changefeed].[long_utf8](@text nvarchar(max)) returns varbinary(max)
as
begin
    return cast(convert_to(cast(@text as pg_catalog.text), ''UTF8'') as varbinary(max));
end');
go

-- Returns the first four bytes of the SHA-256 of a key's UTF-8, as a number. This number modulo the
-- count of partitions chooses the key's partition, so it must never change.
if serverproperty(N'BabelfishVersion') is null
    exec (N'create function [changefeed].[key_hash](@key nvarchar(1024)) returns bigint
as
begin
    return convert(bigint, convert(varbinary(8),
        0x00000000 + substring(hashbytes(''SHA2_256'', [changefeed].[utf8](@key)), 1, 4)));
end');
go

-- Babelfish stores varchar as UTF-8, so its key_hash needs no encoding step to give the same result
-- as on SQL Server.
if serverproperty(N'BabelfishVersion') is not null
    exec (N'create function [changefeed].[key_hash](@key nvarchar(1024)) returns bigint
as
begin
    declare @hash varbinary(32) = hashbytes(''SHA2_256'', convert(varchar(4096), @key));
    return convert(bigint, convert(int, substring(@hash, 1, 1))) * 16777216
        + convert(int, substring(@hash, 2, 1)) * 65536
        + convert(int, substring(@hash, 3, 1)) * 256 + convert(int, substring(@hash, 4, 1));
end');
go

-- Builds a version 7 UUID from 48 bits of time, the version digit, and the remaining digits of
-- @random.
create function [changefeed].[uuid7](@time_ms bigint, @random uniqueidentifier)
returns uniqueidentifier
as
begin
    declare @text varchar(36) = convert(varchar(36), @random), @hex varchar(12) = '';
    declare @digits varchar(16) = '0123456789ABCDEF';
    while datalength(@hex) < 12
    begin
        set @hex = substring(@digits, convert(int, @time_ms % 16) + 1, 1) + @hex;
        set @time_ms = @time_ms / 16;
    end;
    return convert(uniqueidentifier, substring(@hex, 1, 8) + '-' + substring(@hex, 9, 4) + '-7'
        + substring(@text, 16, 21));
end;
go
