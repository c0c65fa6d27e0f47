-- Creates the procedures with which the database's owner sets up, upgrades and removes feeds, and
-- then upgrades the existing feeds.

drop procedure if exists [changefeed].[setup_feed];
drop procedure if exists [changefeed].[upgrade_feeds];
drop procedure if exists [changefeed].[teardown_feed];
go

-- Creates a feed for a table, with an outbox, serialised writers, or both. @positions is 'ulid'
-- (the default) or 'integer'. A repeated call recreates the feed's procedures and keeps its data.
-- It can also add serialised writers to a feed that has an outbox.
create procedure [changefeed].[setup_feed]
    @table nvarchar(520), @shard_key_type nvarchar(30) = null, @outbox bit = 0,
    @serialize_writers bit = 0, @max_ahead_ms bigint = null, @positions nvarchar(30) = null
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @message nvarchar(2048), @granted int, @definitions nvarchar(4000);
    declare @object_id int, @table_name nvarchar(520), @name nvarchar(100);
    declare @known_name nvarchar(100), @known_table nvarchar(520), @known_outbox bit;
    declare @known_type nvarchar(30), @known_both bit, @known_positions nvarchar(10);
    declare @both_modes bit = 0, @position_column nvarchar(30) = N'ulid';
    if @@trancount > 0
        throw 77100, N'changefeed: setup_feed was called inside a transaction; commit first', 1;
    set implicit_transactions off;
    set @outbox = isnull(@outbox, 0);
    if @outbox = 0 and isnull(@serialize_writers, 0) = 0
        throw 55000, N'changefeed: pass @outbox = 1, @serialize_writers = 1, or both', 1;
    if @outbox = 1 and @serialize_writers = 1
        set @both_modes = 1;
    set @positions = lower(@positions);
    if isnull(@positions, N'ulid') not in (N'ulid', N'integer')
        throw 77102, N'changefeed: @positions must be ulid or integer', 1;
    set @shard_key_type = lower(@shard_key_type);
    set @message = N'changefeed: @shard_key_type must be tinyint, smallint, int, bigint or '
        + N'uniqueidentifier';
    if isnull(@shard_key_type, N'int') not in (N'tinyint', N'smallint', N'int', N'bigint',
        N'uniqueidentifier')
        throw 71004, @message, 1;
    if isnull(@max_ahead_ms, 0) not between 0 and 31622400000
        throw 77102, N'changefeed: @max_ahead_ms must be between 0 and one year', 1;
    exec [changefeed].[find_table] @table, @object_id output, @table_name output, @name output;
    if @object_id is null
    begin
        set @message = N'changefeed: there is no table ' + isnull(@table, N'null')
            + N', or you can''t access it; pass schema.table, with brackets around dotted names';
        throw 71000, @message, 1;
    end;
    if quotename(substring(N'[changefeed]', 2, len(N'[changefeed]') - 2) + N'.writers:' + @name)
        is null
        throw 77102, N'changefeed: the feed schema''s name has more than 19 characters', 1;
    if isnull(@positions, (select f.positions from [changefeed].[feed] as f where f.name = @name))
            = N'integer'
        set @position_column = N'sequence_number';
    if @outbox = 1
        exec [changefeed].[describe_key] @object_id, @position_column, @definitions output;

    begin try
        begin transaction;
        -- This lock serialises all calls that create, upgrade or remove feeds, so the checks below
        -- stay true until the commit.
        exec @granted = [changefeed].[take_lock] N'[changefeed]', 'Exclusive';
        if @granted < 0
            throw 77103, N'changefeed: another set-up is running; try again', 1;
        select @known_name = f.name, @known_table = f.table_name, @known_outbox = f.outbox,
            @known_type = f.shard_key_type, @known_both = f.both_modes,
            @known_positions = f.positions
        from [changefeed].[feed] as f where f.name = @name;
        if @known_table <> @table_name
        begin
            set @message = N'changefeed: the feed of ' + @known_table + N' has the same name; '
                + N'rename one of the tables';
            throw 71005, @message, 1;
        end;
        if @known_outbox <> @outbox or @known_both = 1 and @both_modes = 0
            or @known_type <> isnull(@shard_key_type, @known_type)
            or @known_positions <> isnull(@positions, @known_positions)
        begin
            set @message = N'changefeed: the feed is set up with ' + case
                    when @known_both = 1 then N'@outbox = 1, @serialize_writers = 1'
                    when @known_outbox = 1 then N'@outbox = 1' else N'@serialize_writers = 1' end
                + N', @shard_key_type = ' + @known_type + N', @positions = ' + @known_positions
                + N'; pass the same options, or first remove the feed with teardown_feed';
            throw 55001, @message, 1;
        end;
        if @known_name is null
        begin
            set @known_name = @name;
            insert into [changefeed].[feed]
                (name, table_name, outbox, shard_key_type, max_ahead_ms, positions)
            values (@name, @table_name, @outbox, isnull(@shard_key_type, N'int'), 60000,
                isnull(@positions, N'ulid'));
        end;
        update [changefeed].[feed]
        set max_ahead_ms = isnull(@max_ahead_ms, max_ahead_ms), both_modes = @both_modes
        where name = @known_name;
        exec [changefeed].[make_feed] @known_name, @definitions;
        -- Permissions are granted inside the transaction, so that no caller finds a new procedure
        -- without them. On Babelfish they are granted after the commit.
        if serverproperty(N'BabelfishVersion') is null
            exec [changefeed].[grant_feed] @known_name;
        commit transaction;
    end try
    begin catch
        if @@trancount > 0
            rollback transaction;
        throw;
    end catch;
    if serverproperty(N'BabelfishVersion') is not null
        exec [changefeed].[grant_feed] @known_name;
end;
go

-- Recreates the procedures of every feed from the current templates.
create procedure [changefeed].[upgrade_feeds]
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @feed_id int = 0, @name nvarchar(100), @granted int;
    while 1 = 1
    begin
        -- Each feed's procedures are replaced in one transaction, so that a concurrent caller never
        -- finds one missing.
        begin transaction;
        exec @granted = [changefeed].[take_lock] N'[changefeed]', 'Exclusive';
        if @granted < 0
            throw 77103, N'changefeed: another set-up is running; try again', 1;
        set @name = null;
        select top (1) @feed_id = f.feed_id, @name = f.name from [changefeed].[feed] as f
        where f.feed_id > @feed_id order by f.feed_id;
        if @name is not null
            exec [changefeed].[make_feed] @name;
        if @name is not null and serverproperty(N'BabelfishVersion') is null
            exec [changefeed].[grant_feed] @name;
        commit transaction;
        if @name is null
            break;
        if serverproperty(N'BabelfishVersion') is not null
            exec [changefeed].[grant_feed] @name;
    end;
end;
go

-- Drops a feed's procedures, tables and roles, but not the user's own table. It fails if the feed's
-- outbox has unread rows, unless @drop_unread = 1.
create procedure [changefeed].[teardown_feed] @table nvarchar(520), @drop_unread bit = 0
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @object_id int, @table_name nvarchar(520), @name nvarchar(100), @sql nvarchar(max);
    declare @known_name nvarchar(100), @outbox bit, @unread int = 0, @message nvarchar(2048);
    declare @position int, @kind nvarchar(10), @template nvarchar(30), @object nvarchar(400);
    declare @role nvarchar(128), @member nvarchar(128), @role_number int = 1, @granted int;
    declare @count_unread nvarchar(max);
    declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
    if @@trancount > 0
        throw 77100, N'changefeed: teardown_feed was called inside a transaction; commit first', 1;
    set implicit_transactions off;
    exec [changefeed].[find_table] @table, @object_id output, @table_name output, @name output;
    begin try
        begin transaction;
        -- This lock keeps setup_feed and upgrade_feeds from recreating objects while they are
        -- dropped.
        exec @granted = [changefeed].[take_lock] N'[changefeed]', 'Exclusive';
        if @granted < 0
            throw 77103, N'changefeed: a set-up is running; try again', 1;
        select @known_name = f.name, @outbox = f.outbox from [changefeed].[feed] as f
        where f.name = @name and f.table_name = @table_name;
        if @known_name is null
        begin
            set @message = N'changefeed: no feed is set up for ' + isnull(@table, N'null');
            throw 71006, @message, 1;
        end;
        set @object = [changefeed].[outbox_of](@known_name);
        if @outbox = 1 and isnull(@drop_unread, 0) = 0 and object_id(@object, N'U') is not null
        begin
            -- The exclusive table lock stops writers from adding rows between this count and the
            -- drop.
            set @count_unread = N'select @unread = count(*) from ' + @object
                + N' with (tablockx, holdlock)';
            exec sp_executesql @count_unread, N'@unread int output', @unread output;
        end;
        set @position = 1000;
        while 1 = 1
        begin
            set @template = null;
            select top (1) @position = t.position, @kind = t.kind, @template = t.name
            from [changefeed].[template] as t where t.position < @position
            order by t.position desc;
            if @template is null
                break;
            -- Babelfish ignores the TABLOCKX hint, so the unread rows are counted again just before
            -- the outbox table is dropped.
            if @template = N'outbox' and @count_unread is not null
                exec sp_executesql @count_unread, N'@unread int output', @unread output;
            if @unread > 0
            begin
                set @message = N'changefeed: the outbox has ' + convert(nvarchar(20), @unread)
                    + N' unread rows; read them, or pass @drop_unread = 1';
                throw 71007, @message, 1;
            end;
            set @sql = N'drop ' + @kind + N' if exists ' + case when @template = N'outbox'
                then [changefeed].[outbox_of](@known_name)
                else N'[changefeed].' + quotename(@template + N':' + @known_name) end;
            exec sp_executesql @sql;
        end;
        delete from [changefeed].[feed] where name = @known_name;
        commit transaction;
    end try
    begin catch
        if @@trancount > 0
            rollback transaction;
        throw;
    end catch;

    while @role_number <= 2
    begin
        set @role = @schema + case @role_number when 1 then N'.writers:' else N'.readers:' end
            + @known_name;
        -- Babelfish cannot drop a role that still has a permission.
        set @sql = N'revoke update on [changefeed].[sequence] from ' + quotename(@role);
        if exists (select 1 from sys.database_principals where name = @role)
            exec sp_executesql @sql;
        while exists (select 1 from sys.database_principals where name = @role)
        begin
            -- A role with members cannot be dropped, so each pass removes one member, and the last
            -- pass drops the role.
            set @member = (select top (1) m.name from sys.database_role_members as r
                inner join sys.database_principals as p on p.principal_id = r.role_principal_id
                inner join sys.database_principals as m on m.principal_id = r.member_principal_id
                where p.name = @role);
            set @sql = isnull(
                N'alter role ' + quotename(@role) + N' drop member ' + quotename(@member),
                N'drop role ' + quotename(@role));
            exec sp_executesql @sql;
        end;
        set @role_number = @role_number + 1;
    end;
end;
go

exec [changefeed].[upgrade_feeds];
go
