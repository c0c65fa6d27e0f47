-- Disables lock escalation, so that a large insert or delete cannot lock a whole table and block
-- all other writers. Babelfish never escalates locks. ALTER TABLE waits for open transactions, and
-- new statements queue behind it. So each attempt times out after half a second (error 1222) and
-- lets them run.

declare @sql nvarchar(max), @timeouts int = 0, @message nvarchar(2048);
while serverproperty(N'BabelfishVersion') is null
begin
    set @sql = (select top (1)
            N'set lock_timeout 500; alter table [changefeed].' + quotename(t.name)
                + N' set (lock_escalation = disable)'
        from sys.tables as t
        where quotename(schema_name(t.schema_id)) = N'[changefeed]' and t.lock_escalation <> 1
            and t.name in (N'outbox', N'feed:outbox', N'event_id', N'dead_letter', N'document',
                N'inbox'));
    if @sql is null
        break;
    begin try
        exec sp_executesql @sql;
    end try
    begin catch
        if error_number() <> 1222 or @@trancount > 0
            throw;
        set @timeouts = @timeouts + 1;
        set @message = N'changefeed: an open transaction blocks the upgrade; '
            + N'wait until it ends, then run the upgrade again';
        if @timeouts >= 20
            throw 77103, @message, 1;
        exec (N'waitfor delay ''00:00:00.500''');
    end catch;
end;
go
