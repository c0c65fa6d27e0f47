-- Creates the procedures that take application locks, and that reserve those locks for Postrider.

drop procedure if exists [changefeed].[protect_locks];
go

-- Takes an application lock until the transaction ends, and returns the result of sp_getapplock. An
-- upgrade never replaces this procedure, because protect_locks may have altered it to lock as
-- another database principal, and locks of different principals do not block each other.
if object_id(N'[changefeed].[take_lock]', N'P') is null
    exec (N'create procedure [changefeed].[take_lock]
    @resource nvarchar(255), @mode varchar(10), @timeout_ms int = null
as
begin
    declare @granted int;
    if @timeout_ms is null
        exec @granted = sp_getapplock @Resource = @resource, @LockMode = @mode,
            @LockOwner = ''Transaction'';
    if @timeout_ms is not null
        exec @granted = sp_getapplock @Resource = @resource, @LockMode = @mode,
            @LockOwner = ''Transaction'', @LockTimeout = @timeout_ms;
    return @granted;
end');
go

-- Returns 1 while any database user can take Postrider's application locks. protect_locks alters it
-- to return 0. Relays call this function because they may not view the definition of take_lock.
if object_id(N'[changefeed].[has_public_locks]', N'FN') is null
    exec (N'create function [changefeed].[has_public_locks]() returns int as begin return 1; end');
go

grant execute on [changefeed].[has_public_locks] to public;
go

-- Stops other database users from taking Postrider's application locks. It alters take_lock to lock
-- as a dedicated user without a login, instead of as public. Stop all writers and readers first,
-- because a lock taken before this call does not block one taken after it. If a trial lock fails,
-- nothing changes. Babelfish does not support this procedure.
create procedure [changefeed].[protect_locks]
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @sql nvarchar(max), @granted int;
    declare @user nvarchar(128) = parsename(N'[changefeed]', 1) + N'.locks';
    if @@trancount > 0
        throw 77100, N'changefeed: protect_locks was called inside a transaction; commit first', 1;
    set implicit_transactions off;
    begin try
        begin transaction;
        set @sql = N'create user ' + quotename(@user) + N' without login';
        if not exists (select 1 from sys.database_principals where name = @user)
            exec sp_executesql @sql;
        set @sql = N'alter procedure [changefeed].[take_lock]
    @resource nvarchar(255), @mode varchar(10), @timeout_ms int = null
with execute as ' + N'N' + quotename(@user, nchar(39)) + N'
as
begin
    declare @granted int, @principal sysname = user_name();
    set @timeout_ms = isnull(@timeout_ms, @@lock_timeout);
    exec @granted = sp_getapplock @Resource = @resource, @LockMode = @mode,
        @LockOwner = ''Transaction'', @LockTimeout = @timeout_ms, @DbPrincipal = @principal;
    return @granted;
end';
        exec sp_executesql @sql;
        exec @granted = [changefeed].[take_lock] N'[changefeed]', 'Exclusive';
        if @granted < 0
            or isnull(applock_mode(@user, N'[changefeed]', 'Transaction'), '') <> 'Exclusive'
            throw 77115, N'changefeed: a test lock failed, so the locks were not changed', 1;
        exec (N'alter function [changefeed].[has_public_locks]() returns int
as begin return 0; end');
        commit transaction;
    end try
    begin catch
        if @@trancount > 0
            rollback transaction;
        throw;
    end catch;
end;
go
