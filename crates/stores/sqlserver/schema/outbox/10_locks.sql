-- Creates the procedures that take application locks on keys, event ids and the set of partitions.

drop procedure if exists [changefeed].[lock_name];
drop procedure if exists [changefeed].[try_lock_name];
drop procedure if exists [changefeed].[lock_key];
go

-- Takes an application lock until the transaction ends, or raises an error. @what is the kind of
-- thing to lock, such as 'key', and @text says which one. @text is hashed, because a lock's name
-- has at most 255 characters.
create procedure [changefeed].[lock_name]
    @what nvarchar(20), @text nvarchar(2000), @mode varchar(10)
as
begin
    declare @granted int, @message nvarchar(2048), @resource nvarchar(255);
    declare @hash varbinary(32) = hashbytes('SHA2_256', @text);
    set @resource = N'[changefeed]/' + @what
        + isnull(N'/' + convert(nvarchar(20), convert(bigint, substring(@hash, 1, 8))) + N'/'
            + convert(nvarchar(20), convert(bigint, substring(@hash, 9, 8))), N'');
    exec @granted = [changefeed].[take_lock] @resource, @mode;
    if @granted in (-1, -999)
    begin
        set @message = N'changefeed: the lock of ' + @what
            + N' was not granted within lock_timeout; roll back and try again';
        throw 77103, @message, 1;
    end;
    if @granted < 0
    begin
        set @message = N'changefeed: gave up waiting for the lock of ' + @what
            + N': a deadlock or a cancellation; roll back and try again';
        throw 77104, @message, 1;
    end;
end;
go

-- Tries for @timeout_ms to take the same application lock as lock_name, in exclusive mode. If the
-- lock is not granted, it returns a negative number instead of raising an error.
create procedure [changefeed].[try_lock_name]
    @what nvarchar(20), @text nvarchar(2000), @timeout_ms int
as
begin
    declare @granted int, @resource nvarchar(255);
    declare @hash varbinary(32) = hashbytes('SHA2_256', @text);
    set @resource = N'[changefeed]/' + @what
        + isnull(N'/' + convert(nvarchar(20), convert(bigint, substring(@hash, 1, 8))) + N'/'
            + convert(nvarchar(20), convert(bigint, substring(@hash, 9, 8))), N'');
    exec @granted = [changefeed].[take_lock] @resource, 'Exclusive', @timeout_ms;
    return @granted;
end;
go

-- Stops other transactions from appending to a key until the caller's transaction ends. Every
-- append takes this lock before its event gets an order_sequence, so a key's events are numbered in
-- commit order.
create procedure [changefeed].[lock_key] @key nvarchar(1024)
as
begin
    set nocount on;
    declare @count int;
    -- Under IMPLICIT_TRANSACTIONS, which ODBC and JDBC use, the caller's transaction begins only
    -- when a table is accessed. This read begins it.
    if @@trancount = 0
        select @count = count(*) from [changefeed].[store];
    begin try
        if @@trancount = 0
            throw 77101, N'changefeed: lock_key was called outside a transaction; begin one', 1;
        exec [changefeed].[lock_name] N'key', @key, 'Exclusive';
    end try
    begin catch
        exec [changefeed].[rethrow_with_code];
        throw;
    end catch;
end;
go
