-- Creates the routines that build and decode ULIDs, the 16-byte positions of events. A ULID here
-- has 48 bits of milliseconds since 1970, 16 random bits, and a 64-bit counter.
--
-- The four functions that are granted to public are never replaced, because SQL Server cannot drop
-- or alter a function that a user's default, computed column or schema-bound view refers to.

drop function if exists [changefeed].[time_ms];
drop function if exists [changefeed].[ms_time];
drop function if exists [changefeed].[fresh_high];
drop function if exists [changefeed].[fresh_low];
drop procedure if exists [changefeed].[random_bytes];
drop procedure if exists [changefeed].[allocate_ulids];
drop function if exists [changefeed].[numbered_ulid];
go

create function [changefeed].[time_ms](@time datetime2(3)) returns bigint
as
begin
    return datediff_big(millisecond, convert(datetime2(3), '1970-01-01T00:00:00'), @time);
end;
go

-- Converts milliseconds since 1970 to a time. It adds days, seconds and milliseconds separately,
-- because DATEADD on Babelfish rounds numbers above 2^24.
create function [changefeed].[ms_time](@ms bigint) returns datetime2(3)
as
begin
    return dateadd(millisecond, convert(int, @ms % 1000),
        dateadd(second, convert(int, @ms % 86400000 / 1000), dateadd(day,
            convert(int, @ms / 86400000), convert(datetime2(3), '1970-01-01T00:00:00'))));
end;
go

-- Returns the upper 64 bits for the first ULID of a new millisecond: 48 bits of time, followed by
-- the first two bytes of @random.
create function [changefeed].[fresh_high](@time_ms bigint, @random binary(10)) returns bigint
as
begin
    return @time_ms * 65536 + convert(bigint, convert(int, substring(@random, 1, 2)));
end;
go

-- Returns the counter (the lower 64 bits) for the first ULID of a new millisecond, from the last
-- eight bytes of @random. The mask clears bit 62, so that the counter can be incremented at least
-- 2^62 times before it overflows.
create function [changefeed].[fresh_low](@random binary(10)) returns bigint
as
begin
    declare @mask bigint = -4611686018427387905;
    return convert(bigint, substring(@random, 3, 8)) & @mask;
end;
go

-- Returns the lowest possible ULID of a time. A reader can use it as a cursor to start at that
-- time.
if object_id(N'[changefeed].[ulid_from_time]', N'FN') is null
    exec (N'create function [changefeed].[ulid_from_time](@time datetime2(3)) returns binary(16)
as
begin
    return [changefeed].[join_ulid]([changefeed].[time_ms](@time) * 65536, 0);
end');
go

if object_id(N'[changefeed].[ulid_time]', N'FN') is null
    exec (N'create function [changefeed].[ulid_time](@ulid binary(16)) returns datetime2(3)
as
begin
    return [changefeed].[ms_time](convert(bigint, substring(@ulid, 1, 8)) / 65536);
end');
go

-- Formats a ULID as its usual 26 characters, in Crockford's base 32.
if object_id(N'[changefeed].[ulid_text]', N'FN') is null
    exec (N'create function [changefeed].[ulid_text](@ulid binary(16)) returns varchar(26)
as
begin
    declare @letters varchar(32) = ''0123456789ABCDEFGHJKMNPQRSTVWXYZ'';
    declare @text varchar(26) = '''', @letter_count int = 0, @bits int = 0, @bit_count int = 2,
        @byte_number int = 1;
    -- 26 characters hold 130 bits and a ULID has 128, so @bit_count starts with two zero bits of
    -- padding.
    while @letter_count < 26
    begin
        while @bit_count < 5
        begin
            set @bits = @bits * 256 + convert(int, substring(@ulid, @byte_number, 1));
            set @bit_count = @bit_count + 8;
            set @byte_number = @byte_number + 1;
        end;
        set @bit_count = @bit_count - 5;
        set @text = @text + substring(@letters,
            @bits / convert(int, power(2, @bit_count)) + 1, 1);
        set @bits = @bits % convert(int, power(2, @bit_count));
        set @letter_count = @letter_count + 1;
    end;
    return @text;
end');
go

-- Returns ten random bytes. It hashes NEWID(), because some bits of a UUID are always the same.
create procedure [changefeed].[random_bytes] @random binary(10) output
as
begin
    set @random = convert(binary(10),
        substring(hashbytes('SHA2_256', convert(varbinary(16), newid())), 1, 10));
end;
go

-- Chooses the first of @count consecutive ULIDs, and returns its halves in @next_high and
-- @next_low. @high and @low are the shard's next unused ULID, or null for a new shard. If @time_ms
-- is later than that ULID's time, the range starts at @time_ms with a random counter. Otherwise it
-- starts at that ULID, so ULIDs keep rising even if the clock goes back. The caller must hold the
-- shard's lock.
create procedure [changefeed].[allocate_ulids]
    @time_ms bigint, @count bigint, @random binary(10), @high bigint, @low bigint,
    @next_high bigint output, @next_low bigint output
as
begin
    declare @limit bigint = 9223372036854775807;
    -- Refuses to continue a counter that would overflow bigint, or wrap from -1 (all bits set) to
    -- 0. After a wrap, new ULIDs would sort before older ones.
    if @time_ms <= @high / 65536
        and (@low < 0 and @low >= 0 - @count or @low >= 0 and @low > @limit - @count)
        throw 77109, N'changefeed: no ULIDs are left in this millisecond; try again', 1;
    set @next_high = @high;
    set @next_low = @low;
    if @high is null or @time_ms > @high / 65536
    begin
        set @next_high = [changefeed].[fresh_high](@time_ms, @random);
        set @next_low = [changefeed].[fresh_low](@random);
    end;
end;
go

-- Turns @n, a value of [sequence], into one of the 10^11 ULIDs that lock_feed has reserved. @high
-- and @low are the first reserved ULID, which belongs to the sequence value @base. A function
-- cannot use THROW, so this one reports misuse by converting its message to int, which raises error
-- 245.
create function [changefeed].[numbered_ulid](
    @n bigint, @token nvarchar(255), @base bigint, @high bigint, @low bigint)
returns binary(16)
as
begin
    declare @refused varchar(200) = '', @held bit = 0;
    if @token is not null
        set @held = [changefeed].[token_holds](@token);
    if @held = 0
        set @refused = 'changefeed: call lock_feed first, in the same transaction';
    if @refused = '' and (@n is null or @n < @base or @n - @base >= 100000000000)
        set @refused = 'changefeed: the number must be taken after lock_feed; '
            + 'pass NEXT VALUE FOR the feed sequence';
    -- This is a loop instead of an IF, so that SQL Server cannot inline the function. That keeps
    -- the calling query's plan serial, and SESSION_CONTEXT can return wrong values in a parallel
    -- plan. SQL Server 2016 does not have INLINE = OFF.
    while @refused <> ''
    begin
        set @base = convert(int, @refused);
        break;
    end;
    return [changefeed].[join_ulid](@high, @low + (@n - @base));
end;
go

-- Returns the ULID for the sequence value @n, in the feed on which this transaction last called
-- lock_feed. A transaction that writes to several feeds uses each feed's own ulid function instead.
if object_id(N'[changefeed].[ulid]', N'FN') is null
    exec (N'create function [changefeed].[ulid](@n bigint) returns binary(16)
as
begin
    return [changefeed].[numbered_ulid](@n,
        convert(nvarchar(255), session_context(N''[changefeed]/token'')),
        convert(bigint, session_context(N''[changefeed]/base'')),
        convert(bigint, session_context(N''[changefeed]/high'')),
        convert(bigint, session_context(N''[changefeed]/low'')));
end');
go

grant execute on [changefeed].[ulid] to public;
grant execute on [changefeed].[ulid_text] to public;
grant execute on [changefeed].[ulid_time] to public;
grant execute on [changefeed].[ulid_from_time] to public;
go
