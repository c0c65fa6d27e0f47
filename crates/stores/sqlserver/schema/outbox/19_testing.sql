-- Creates the procedures that applications call in their own tests.

drop procedure if exists [changefeed].[appended];
drop procedure if exists [changefeed].[reset_for_tests];
go

-- Returns the events that the caller's open transaction has appended, as a JSON array, for use in
-- tests. Delayed events come last. Transaction ids repeat after a server restart, so rows from
-- before the session's login are left out. Babelfish has no transaction ids, and lacks this
-- procedure.
if serverproperty(N'BabelfishVersion') is null
    exec (N'create procedure [changefeed].[appended]
as
begin
    set nocount on;
    declare @transaction_id bigint = current_transaction_id(), @since datetime2(3);
    select @since = dateadd(second, datediff(second, getdate(), login_time) - 2, sysutcdatetime())
    from sys.dm_exec_sessions where session_id = @@spid;
    select isnull((
        select lower(convert(nvarchar(36), id)) as id, [key], topic, type, content_type,
            json_query(headers) as headers, convert(varchar(max), payload, 2) as hex,
            stuff(convert(nvarchar(23), due, 121), 11, 1, N''T'') + N''Z'' as not_before
        from (
            select 0 as part, order_sequence as number, convert(datetime2(7), null) as due, id,
                [key], topic, type, content_type, headers, payload, appended_at
            from [changefeed].[outbox]
                with (readpast, readcommittedlock) where transaction_id = @transaction_id
            union all
            select 1, number, not_before, id, [key], topic, type, content_type, headers, payload,
                appended_at
            from [changefeed].[later]
                with (readpast, readcommittedlock) where transaction_id = @transaction_id) as q
        where appended_at >= @since
        order by part, number
        for json path, include_null_values), N''[]'') as result;
end');
go

-- Deletes the built-in outbox's events, event ids and dead letters, and empties the inbox. Returns
-- the number of events deleted. To protect real data, it runs only if the database's name has a
-- word such as "test", and no role may execute it.
create procedure [changefeed].[reset_for_tests]
as
begin
    set nocount on;
    set rowcount 0;
    declare @count bigint;
    if not exists (
        select 1 from (values (N'test'), (N'tests'), (N'testing'), (N'testdb')) as w (word)
        where N'.' + lower(db_name() collate Latin1_General_BIN2) + N'.'
            like N'%[-_. 0-9]' + w.word + N'[-_. 0-9]%')
        throw 77102, N'changefeed: reset only a database named like shop_test [reset.refused]', 1;
    set xact_abort on;
    delete from [changefeed].[later];
    set @count = @@rowcount;
    delete from [changefeed].[outbox];
    set @count = @count + @@rowcount;
    delete from [changefeed].[feed:outbox];
    set @count = @count + @@rowcount;
    delete from [changefeed].[event_id];
    delete from [changefeed].[dead_letter];
    delete from [changefeed].[inbox];
    delete from [changefeed].[inbox_cursor];
    -- The checkpoints now refer to deleted events, so they are reset to the start. Raising the
    -- epochs takes the leases from running relays, which makes them read their checkpoints again.
    update [changefeed].[lease] set epoch = epoch + 1;
    update [changefeed].[checkpoint] set position = 0x00 where position is not null;
    select convert(nvarchar(20), @count) as result;
end;
go
