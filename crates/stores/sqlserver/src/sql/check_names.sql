-- Versions 6 and 8 drop and create these by name. Each first creates a table. Without that table,
-- an object of such a name is the application's, and must not be replaced. It locks no rows.
declare @taken nvarchar(128) = (select min(o.name) from sys.objects as o
    where o.schema_id = schema_id(substring(N'[changefeed]', 2, len(N'[changefeed]') - 2))
        and (o.name = N'sink_rate' and col_length(N'[changefeed].[sink_rate]', N'until_us') is null
            or col_length(N'[changefeed].[later]', N'key_hash') is null
                and (o.name in (N'later', N'rethrow_with_code', N'append_at', N'cancel',
                        N'try_lock_name', N'move_first', N'move_due', N'append_many',
                        N'append_json', N'appended', N'reset_for_tests')
                    -- The script for the inbox alone makes these with the table of cursors.
                    or o.name in (N'first_time', N'prune_inbox')
                        and col_length(N'[changefeed].[inbox_cursor]', N'feed_cursor') is null)
            or col_length(N'[changefeed].[procedure_text]', N'text') is null
                and o.name in (N'procedure_text', N'keep_procedures', N'prepare_event',
                    N'write_event', N'append_event', N'long_utf8', N'inbox_hash', N'parse_events',
                    N'parse_time')));
if @taken is not null
begin
    declare @message nvarchar(400) = N'changefeed: this version needs the name ' + @taken
        + N', but an object in its schema has it; rename that object, or move it to another schema';
    throw 77117, @message, 1;
end;
