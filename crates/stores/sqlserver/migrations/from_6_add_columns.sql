-- Adds the columns that the tables of schema versions 2 to 6 lack. ALTER TABLE waits for open
-- transactions, and new statements queue behind it. So each attempt times out after half a second
-- (error 1222) and lets them run.

declare @columns table (number int not null primary key, table_name nvarchar(128) not null,
    name nvarchar(128) not null, definition nvarchar(100) not null);
declare @number int = 1, @timeouts int = 0, @sql nvarchar(max);
declare @table nvarchar(300), @column nvarchar(128), @definition nvarchar(100);
insert into @columns (number, table_name, name, definition) values
    (1, N'dead_letter', N'attempt_log', N'nvarchar(max) null'),
    (2, N'checkpoint', N'filtered', N'bigint not null default (0)'),
    (3, N'relay', N'ttl_ms', N'int null'),
    (4, N'event_id', N'is_made', N'bit null');
if serverproperty(N'BabelfishVersion') is null
    insert into @columns (number, table_name, name, definition)
    values (5, N'outbox', N'transaction_id', N'bigint null default (current_transaction_id())');
while @number <= (select count(*) from @columns)
begin
    select @table = N'[changefeed].' + quotename(table_name), @column = name,
        @definition = definition
    from @columns where number = @number;
    set @sql = N'set lock_timeout 500; alter table ' + @table + N' add ' + @column + N' '
        + @definition;
    begin try
        if object_id(@table, N'U') is not null and not exists (select 1 from sys.columns
                where object_id = object_id(@table, N'U') and name = @column)
            exec sp_executesql @sql;
        set @number = @number + 1;
    end try
    begin catch
        if error_number() <> 1222 or @@trancount > 0
            throw;
        set @timeouts = @timeouts + 1;
        if @timeouts >= 20
            throw 77103, N'changefeed: an open transaction blocks the upgrade; try again later', 1;
        exec (N'waitfor delay ''00:00:00.500''');
    end catch;
end;
go
