-- Creates the procedures that set, read and raise the number of the outbox's partitions.

drop procedure if exists [changefeed].[create_partitions];
drop procedure if exists [changefeed].[begin_append];
drop procedure if exists [changefeed].[raise_partitions];
go

-- Creates the partitions of a new outbox. It does nothing if the outbox already has partitions.
create procedure [changefeed].[create_partitions] @count int
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @index int = 0;
    if isnull(@count, 0) not between 1 and 1024
        throw 77202, N'changefeed: the number of partitions must be 1 to 1024', 1;
    begin transaction;
    exec [changefeed].[lock_name] N'partitions', null, 'Exclusive';
    if not exists (select 1 from [changefeed].[store])
    begin
        while @index < @count
        begin
            insert into [changefeed].[partition] (number, index_no, count_no, generation)
            values (@index, @index, @count, 0);
            set @index = @index + 1;
        end;
        insert into [changefeed].[store]
            (only_row, store_id, generation, first_partition, partition_count)
        values (1, newid(), 0, 0, @count);
    end;
    commit transaction;
end;
go

-- Returns the number of the first current partition, and the count of partitions. It holds the lock
-- 'partitions' in shared mode until the transaction ends. raise_partitions needs that lock
-- exclusively, so it cannot close a partition to which an open transaction appends.
create procedure [changefeed].[begin_append] @first int output, @count int output
as
begin
    set nocount on;
    -- lock_name relies on this option when its @text is null. With the option off, this session
    -- would build a different lock name than other sessions.
    set concat_null_yields_null on;
    -- Under IMPLICIT_TRANSACTIONS, which ODBC and JDBC use, the caller's transaction begins only
    -- when a table is accessed. This read begins it.
    if @@trancount = 0
        select @count = count(*) from [changefeed].[store];
    if @@trancount = 0
        throw 77101, N'changefeed: append was called outside a transaction; begin one', 1;
    -- Under SNAPSHOT, the read below could return partitions that raise_partitions has closed since
    -- the snapshot began.
    if [changefeed].[sees_the_past]() = 1
        throw 77203, N'changefeed: append needs READ COMMITTED; it was called under SNAPSHOT', 1;
    exec [changefeed].[lock_name] N'partitions', null, 'Shared';
    set @first = null;
    select @first = s.first_partition, @count = s.partition_count from [changefeed].[store] as s;
    if @first is null
        throw 77202, N'changefeed: there are no partitions yet; call create_partitions once', 1;
end;
go

-- Closes the current partitions to new events, and creates @count new ones. @count must be a
-- multiple of the current count, so that each new partition takes its keys from exactly one old
-- partition. A consumer keeps each key's order by finishing the old partition first. The call waits
-- for open appends, and blocks new ones meanwhile.
create procedure [changefeed].[raise_partitions] @count int
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @generation int, @first int, @old_count int, @index int = 0, @message nvarchar(2048);
    if @@trancount > 0
        throw 77100, N'changefeed: raise_partitions can''t run in a transaction; commit first', 1;
    set implicit_transactions off;
    begin try
        begin transaction;
        exec [changefeed].[lock_name] N'partitions', null, 'Exclusive';
        select @generation = s.generation, @first = s.first_partition,
            @old_count = s.partition_count
        from [changefeed].[store] as s;
        if @old_count is null or isnull(@count, 0) not between @old_count + 1 and 1024
            or @count % @old_count <> 0
        begin
            set @message = N'changefeed: ' + isnull(convert(nvarchar(10), @old_count), N'no')
                + N' partitions can''t become ' + isnull(convert(nvarchar(10), @count), N'null')
                + N'; the new number must be a multiple of the old one, and at most 1024';
            throw 77202, @message, 1;
        end;
        while @index < @count
        begin
            insert into [changefeed].[partition] (number, index_no, count_no, generation)
            values (@first + @old_count + @index, @index, @count, @generation + 1);
            set @index = @index + 1;
        end;
        update [changefeed].[store] set generation = @generation + 1,
            first_partition = @first + @old_count, partition_count = @count
        where only_row = 1;
        commit transaction;
    end try
    begin catch
        if @@trancount > 0
            rollback transaction;
        throw;
    end catch;
end;
go
