-- Reserves @P2 microseconds of sending time under the rate limit that the relays of consumer @P1
-- share. The reservation follows the previous one, but starts at most @P3 microseconds from now.
-- Returns the time until it ends. UPDLOCK and SERIALIZABLE make relays take turns, even before the
-- row exists.
set nocount on;
declare @until bigint, @now bigint, @ahead bigint;
begin transaction;
select @until = until_us from [changefeed].[sink_rate] with (updlock, serializable)
where consumer = @P1;
set @now = datediff_big(microsecond, convert(datetime2(7), '1970-01-01'), sysutcdatetime());
set @ahead = @P2
    + case when @until - @now > @P3 then @P3 when @until > @now then @until - @now else 0 end;
if @until is null
    insert into [changefeed].[sink_rate] (consumer, until_us) values (@P1, @now + @ahead);
else
    update [changefeed].[sink_rate] set until_us = @now + @ahead where consumer = @P1;
commit transaction;
select @ahead as ahead_us;
