-- Records that delivering dead letter @P5 has failed again. It sets the state @P6 and the reason
-- @P7, adds @P8 attempts, and replaces the log of attempts unless @P9 is empty. A dead letter that
-- an operator has skipped meanwhile stays skipped. @P1 to @P4 identify the caller's lease, which
-- [fence] checks and keeps locked until the commit.
set nocount on;
declare @now datetime2(3) = sysutcdatetime();
begin transaction;
exec [changefeed].[fence] @P1, @P2, @P3, @P4;
update [changefeed].[dead_letter]
set state = case when state = 'skipped' then state else convert(varchar(8), @P6) end,
    reason = @P7,
    attempt_log = case when @P9 = N'' then attempt_log else @P9 end,
    attempts = case when attempts + @P8 > 4294967295 then 4294967295 else attempts + @P8 end,
    updated_at = @now
where number = @P5 and [partition] = @P2;
commit transaction;
