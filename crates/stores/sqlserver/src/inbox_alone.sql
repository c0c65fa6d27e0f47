-- The inbox for a database without an outbox. The migrations keep its table and its role, and
-- replace its procedures. Where the table exists, this creates nothing.
set ansi_nulls on;
set quoted_identifier on;
set xact_abort on;
set rowcount 0;
go

begin transaction;
declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @role nvarchar(300) = quotename(@schema + N'.inbox'), @sql nvarchar(max);
if schema_id(@schema) is null
    exec sp_executesql N'create schema [changefeed]';
set @sql = N'create role ' + @role;
if not exists (select 1 from sys.database_principals where name = @schema + N'.inbox')
    exec sp_executesql @sql;
if object_id(N'[changefeed].[inbox]', N'U') is null
begin
    create table [changefeed].[inbox] (
        consumer nvarchar(255)    collate Latin1_General_BIN2 not null,
        id       uniqueidentifier not null,
        seen_at  datetime2(3)     not null default (sysutcdatetime()),
        primary key (consumer, id)
    );
    create index inbox_seen on [changefeed].[inbox] (consumer, seen_at);
    exec sp_executesql N'create procedure [changefeed].[lock_inbox]
    @hash nvarchar(32), @timeout_ms int
as
begin
    declare @granted int, @resource nvarchar(255) = N''[changefeed]/inbox/'' + @hash;
    set @timeout_ms = isnull(@timeout_ms, @@lock_timeout);
    exec @granted = sp_getapplock @resource, ''Exclusive'', ''Transaction'', @timeout_ms;
    return @granted;
end';
    exec sp_executesql N'
create procedure [changefeed].[first_time]
    @consumer nvarchar(max), @id nvarchar(100), @is_first bit = null output
as
begin
    set nocount on;
    set rowcount 0;
    declare @uuid uniqueidentifier = try_convert(uniqueidentifier, @id), @count int, @granted int;
    declare @name nvarchar(255), @resource nvarchar(255);
    if isnull(len(@consumer), 0) not between 1 and 255 or unicode(right(@consumer, 1)) = 32
        or datalength(@consumer) > 510 or @uuid is null or len(@id) <> 36
        throw 77102, N''changefeed: pass a consumer and a UUID [inbox.invalid]'', 1;
    set @name = @consumer;
    -- With implicit transactions, reading a table begins one.
    if @@trancount = 0
        select @count = count(*) from [changefeed].[inbox] where consumer = @name and id = @uuid;
    if @@trancount = 0
        throw 77101, N''changefeed: no transaction is open [inbox.transaction]'', 1;
    set @resource = N''changefeed/inbox/'' + convert(nvarchar(36), @uuid) + left(@name, 200);
    exec @granted = sp_getapplock @resource, ''Exclusive'', ''Transaction'', 30000;
    if @granted < 0
        throw 77103, N''changefeed: another handler has this event; try again [inbox.locked]'', 1;
    set xact_abort on;
    insert into [changefeed].[inbox] (consumer, id)
    select @name, @uuid
    where not exists (select 1 from [changefeed].[inbox] with (readcommittedlock)
        where consumer = @name and id = @uuid);
    set @is_first = @@rowcount;
    select case @is_first when 1 then N''true'' else N''false'' end as result;
end;';
    exec sp_executesql N'
create procedure [changefeed].[prune_inbox]
    @consumer nvarchar(256), @seconds int = 1209600, @max bigint = 10000
as
begin
    set nocount on;
    set rowcount 0;
    if isnull(@consumer, N'''') = N'''' or isnull(@seconds, -1) < 0 or isnull(@max, 0) < 1
        throw 77102, N''changefeed: pass a consumer, an age and a limit [inbox.invalid]'', 1;
    set xact_abort on;
    declare @before datetime2(3) = dateadd(second, -@seconds, sysutcdatetime());
    delete top (@max) from [changefeed].[inbox] where consumer = @consumer and seen_at <= @before;
    select convert(nvarchar(20), @@rowcount) as result;
end;';
    set @sql = N'grant execute on [changefeed].[first_time] to ' + @role
        + N'; grant execute on [changefeed].[prune_inbox] to ' + @role;
    if serverproperty(N'BabelfishVersion') is null
    begin
        exec sp_executesql N'alter table [changefeed].[inbox] set (lock_escalation = disable)';
        exec sp_executesql @sql;
    end;
end;
commit transaction;
go
