-- Stops the installation if one of the application's own objects has a name that the following
-- files would drop and recreate. Postrider creates the table [later] before the routines that are
-- listed with it here. So while that table is missing, an object with one of those names must be
-- the application's. The last routines are committed together with a version of 8 or more.

declare @version int = 0;
if object_id(N'[changefeed].[migration]', N'U') is not null
    select @version = isnull(max(version), 0) from [changefeed].[migration];
declare @taken nvarchar(128) = (select min(o.name) from sys.objects as o
    where o.schema_id = schema_id(substring(N'[changefeed]', 2, len(N'[changefeed]') - 2))
        and (o.name = N'sink_rate' and col_length(N'[changefeed].[sink_rate]', N'until_us') is null
            or o.name = N'relay_record'
                and col_length(N'[changefeed].[relay_record]', N'record_version') is null
            or col_length(N'[changefeed].[later]', N'key_hash') is null
                and (o.name in (N'later', N'rethrow_with_code', N'append_at', N'cancel',
                        N'try_lock_name', N'move_first', N'move_due', N'append_many',
                        N'append_json', N'appended', N'reset_for_tests')
                    -- An installation of the inbox alone has these two procedures without [later].
                    -- It is recognised by its table [inbox_cursor].
                    or o.name in (N'first_time', N'prune_inbox')
                        and col_length(N'[changefeed].[inbox_cursor]', N'feed_cursor') is null)
            or @version < 8 and o.name in (N'prepare_event', N'write_event', N'append_event',
                N'long_utf8', N'inbox_hash', N'parse_events', N'parse_time')));
if @taken is not null
begin
    declare @message nvarchar(400) = N'changefeed: this version needs the name ' + @taken
        + N', but an object in its schema has it; rename that object, or move it to another schema';
    throw 77117, @message, 1;
end;
go
