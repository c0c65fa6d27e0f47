-- Version 6 drops and creates these by name. Before it, an object of such a name is the
-- application's, and must not be replaced. It locks no rows.
declare @has_version_6 bit = 0;
if object_id(N'[changefeed].[migration]', N'U') is not null
    exec sp_executesql N'select @has = count(*) from [changefeed].[migration] where version = 6',
        N'@has bit output', @has_version_6 output;
declare @taken nvarchar(128) = (select min(o.name) from sys.objects as o
    where o.schema_id = schema_id(substring(N'[changefeed]', 2, len(N'[changefeed]') - 2))
        and (o.name = N'later' and col_length(N'[changefeed].[later]', N'key_hash') is null
            or o.name = N'sink_rate'
                and col_length(N'[changefeed].[sink_rate]', N'until_us') is null
            or o.name in (N'check_event', N'rethrow_with_code', N'append_at', N'cancel',
                N'try_lock_name', N'move_first', N'move_due', N'append_many', N'append_json',
                N'appended', N'reset_for_tests')
            -- The script for the inbox alone makes these together with the table of cursors.
            or o.name in (N'first_time', N'prune_inbox')
                and col_length(N'[changefeed].[inbox_cursor]', N'feed_cursor') is null));
if @has_version_6 = 0 and @taken is not null
begin
    declare @message nvarchar(400) = N'changefeed: this version needs the name ' + @taken
        + N', but an object in its schema has it; rename that object, or move it to another schema';
    throw 77117, @message, 1;
end;
