-- Creates the internal routines that turn the templates into one feed's objects and roles.

drop function if exists [changefeed].[filled];
drop function if exists [changefeed].[outbox_of];
drop procedure if exists [changefeed].[find_table];
drop procedure if exists [changefeed].[describe_key];
drop procedure if exists [changefeed].[make_feed];
drop procedure if exists [changefeed].[grant_feed];
go

-- Returns @text with one placeholder replaced by @value. An opening brace in @value is escaped as
-- {~}, so that a later call cannot mistake part of a user's name for a placeholder. make_feed
-- restores the braces at the end.
create function [changefeed].[filled](
    @text nvarchar(max), @placeholder nvarchar(30), @value nvarchar(max))
returns nvarchar(max)
as
begin
    return replace(@text collate Latin1_General_BIN2,
        N'{' + @placeholder + N'}' collate Latin1_General_BIN2,
        replace(@value collate Latin1_General_BIN2, N'{' collate Latin1_General_BIN2, N'{~}'));
end;
go

-- Returns the quoted name of a feed's outbox table. The feed named 'outbox' is Postrider's built-in
-- one. No user's feed can have that name, because theirs have the form schema.table.
create function [changefeed].[outbox_of](@name nvarchar(100)) returns nvarchar(400)
as
begin
    return case when @name = N'outbox' then N'[changefeed].[outbox]'
        else N'[changefeed].' + quotename(N'outbox:' + @name) end;
end;
go

-- Resolves @table, given as schema.table, to its object id, its quoted name and the name of its
-- feed. @object_id is null if the table does not exist.
create procedure [changefeed].[find_table]
    @table nvarchar(520), @object_id int output, @table_name nvarchar(520) output,
    @name nvarchar(100) output
as
begin
    declare @schema nvarchar(128) = isnull(parsename(@table, 2), schema_name());
    declare @bare_name nvarchar(128) = parsename(@table, 1), @full_name nvarchar(257);
    declare @sign_mask bigint = 9223372036854775807;
    set @table_name = quotename(@schema) + N'.' + quotename(@bare_name);
    set @object_id = null;
    if parsename(@table, 3) is null
        set @object_id = object_id(@table_name, N'U');
    -- An existing feed keeps its stored name. Older releases could create two feeds for one table
    -- whose names differ only in case, so an exact match is preferred.
    set @name = (select top (1) f.name from [changefeed].[feed] as f
        where f.table_name = @table_name and f.name <> N'outbox'
        order by case when f.table_name collate Latin1_General_BIN2 = @table_name then 0
            else 1 end);
    if @name is not null
        return;
    -- The name is taken from the system catalog, so that it does not depend on the caller's upper
    -- and lower case. The comparison rules out a name that Babelfish has truncated in its catalog.
    if object_schema_name(@object_id) = @schema and object_name(@object_id) = @bare_name
        select @schema = object_schema_name(@object_id), @bare_name = object_name(@object_id);
    set @table_name = quotename(@schema) + N'.' + quotename(@bare_name);
    set @full_name = @schema + N'.' + @bare_name;
    -- Identifiers have at most 128 characters, and role names put up to 28 before the feed's name.
    -- So a name of over 100 is cut, and gets a hash to stay unique. The appended dot makes LEN
    -- count trailing spaces.
    if len(@full_name + N'.') > 101
        set @full_name = left(@full_name, 80) + N'~'
            + right(N'0000000000000000000' + convert(nvarchar(20), convert(bigint,
                substring(hashbytes('SHA2_256', @full_name), 1, 8)) & @sign_mask), 19);
    set @name = @full_name;
end;
go

-- Returns the column definitions of a table's primary key, for use in its outbox table and feed
-- table. An example is: [a] int not null, [b] nvarchar(20) collate X not null.
create procedure [changefeed].[describe_key]
    @object_id int, @position_column nvarchar(30), @definitions nvarchar(4000) output
as
begin
    set nocount on;
    declare @key table (
        position   int           not null primary key,
        name       nvarchar(128) not null,
        type       nvarchar(128) not null,
        bytes      int           not null,
        digits     int           not null,
        scale      int           not null,
        collation_name nvarchar(128) null
    );
    -- The join must use column_id, the column's number in the table. index_column_id would find the
    -- wrong columns unless the key's columns come first in the table.
    insert into @key (position, name, type, bytes, digits, scale, collation_name)
    select ic.key_ordinal, c.name, isnull(t.name, N'a type of its own'), c.max_length,
        c.[precision], c.scale, c.collation_name
    from sys.indexes as i
    inner join sys.index_columns as ic
        on ic.object_id = i.object_id and ic.index_id = i.index_id
    inner join sys.columns as c
        on c.object_id = ic.object_id and c.column_id = ic.column_id
    left join sys.types as t
        on t.user_type_id = c.system_type_id
    where i.object_id = @object_id and i.is_primary_key = 1 and ic.key_ordinal > 0;

    declare @key_ordinal int = 1, @column_count int = (select count(*) from @key),
        @message nvarchar(2048);
    declare @name nvarchar(128), @type nvarchar(128), @collation nvarchar(128);
    if @column_count = 0
        throw 71001, N'changefeed: the table has no primary key; add one', 1;
    set @definitions = N'';
    while @key_ordinal <= @column_count
    begin
        select @name = k.name, @collation = k.collation_name, @type = case
            when k.type in (N'char', N'varchar', N'binary', N'varbinary')
                then k.type + N'(' + convert(nvarchar(10), k.bytes) + N')'
            when k.type in (N'nchar', N'nvarchar')
                then k.type + N'(' + convert(nvarchar(10), k.bytes / 2) + N')'
            when k.type in (N'decimal', N'numeric')
                then k.type + N'(' + convert(nvarchar(10), k.digits) + N', '
                    + convert(nvarchar(10), k.scale) + N')'
            when k.type in (N'datetime2', N'datetimeoffset', N'time')
                then k.type + N'(' + convert(nvarchar(10), k.scale) + N')'
            -- The copy is binary(8), because the server would generate new values for a rowversion
            -- column.
            when k.type in (N'timestamp', N'rowversion') then N'binary(8)'
            when k.type in (N'bit', N'tinyint', N'smallint', N'int', N'bigint', N'money',
                N'smallmoney', N'real', N'float', N'date', N'smalldatetime', N'datetime',
                N'uniqueidentifier') then k.type
            else null end
        from @key as k where k.position = @key_ordinal;
        if @type is null
        begin
            set @message = N'changefeed: the key column ' + quotename(@name) + N' has a type that '
                + N'a feed can''t store; use built-in types in the primary key';
            throw 71002, @message, 1;
        end;
        if lower(@name) in (N'shard_id', @position_column, N'order_sequence', N'time_hint')
        begin
            set @message = N'changefeed: the key column ' + quotename(@name) + N' has the name of '
                + N'one of the feed''s own columns; rename it, or use serialised writers';
            throw 71003, @message, 1;
        end;
        set @definitions = @definitions + case when @key_ordinal > 1 then N', ' else N'' end
            + quotename(@name) + N' ' + @type
            + case when @collation is null or @collation
                    = convert(nvarchar(128), databasepropertyex(db_name(), 'Collation'))
                then N'' else N' collate ' + @collation end
            + N' not null';
        set @key_ordinal = @key_ordinal + 1;
    end;
    -- @definitions is silently truncated at 4,000 characters, so a text near that length is
    -- refused. Babelfish does not support an output parameter of type nvarchar(max).
    if len(@definitions) > 3900
        throw 71002, N'changefeed: the names of the key columns are too long; shorten them', 1;
end;
go

-- Creates a feed's missing tables and functions from the templates, and recreates its procedures.
-- The procedures use the key columns of the existing feed table, so a later change of the user's
-- primary key does not affect them.
create procedure [changefeed].[make_feed]
    @name nvarchar(100), @definitions nvarchar(max) = null
as
begin
    set nocount on;
    declare @feed_id int, @outbox bit, @shard_key_type nvarchar(30), @max_ahead_ms bigint;
    declare @both_modes bit, @positions nvarchar(10), @keys_equal nvarchar(max);
    select @feed_id = f.feed_id, @outbox = f.outbox, @shard_key_type = f.shard_key_type,
        @max_ahead_ms = f.max_ahead_ms, @both_modes = f.both_modes, @positions = f.positions
    from [changefeed].[feed] as f where f.name = @name;

    declare @columns nvarchar(max), @outbox_columns nvarchar(max), @column nvarchar(300);
    declare @position int = 0, @kind nvarchar(10), @template nvarchar(30), @text nvarchar(max);
    declare @object nvarchar(400), @statement nvarchar(500), @column_id int,
        @message nvarchar(2048);
    while 1 = 1
    begin
        set @text = null;
        select top (1) @position = t.position, @kind = t.kind, @template = t.name, @text = t.text
        from [changefeed].[template] as t
        where t.position > @position and t.positions in (N'any', @positions)
            and (t.outbox = 1 and @outbox = 1
                or t.serialized = 1 and (@outbox = 0 or @both_modes = 1))
        order by t.position;
        if @text is null
            break;

        -- The templates of tables run first, so the feed table exists by now. Its columns after the
        -- first two (shard and position) are the user's key columns.
        if @kind <> N'table' and @columns is null and @outbox = 1
        begin
            set @column_id = 2;
            while 1 = 1
            begin
                set @column = null;
                select top (1) @column_id = c.column_id, @column = quotename(c.name)
                from sys.columns as c
                where c.object_id = object_id(N'[changefeed].' + quotename(N'feed:' + @name), N'U')
                    and c.column_id > @column_id
                order by c.column_id;
                if @column is null
                    break;
                set @outbox_columns = isnull(@outbox_columns + N', ', N'') + N'o.' + @column;
                set @columns = isnull(@columns + N', ', N'') + @column;
                set @keys_equal = isnull(@keys_equal + N' and ', N'') + N'o.' + @column + N' = b.'
                    + @column;
            end;
            if @columns is null
            begin
                set @message = N'changefeed: the feed table of ' + @name + N' is missing; '
                    + N'run teardown_feed to remove the rest of the feed';
                throw 71006, @message, 1;
            end;
        end;

        -- Names are escaped under a binary collation. Under another collation, REPLACE could miss a
        -- bracket or quote that is followed by a combining character.
        set @text = [changefeed].[filled](@text, N'T', replace(@name collate Latin1_General_BIN2,
            N']' collate Latin1_General_BIN2, N']]'));
        set @text = [changefeed].[filled](@text, N'T_text',
            replace(@name collate Latin1_General_BIN2, N'''' collate Latin1_General_BIN2, N''''''));
        set @text = [changefeed].[filled](@text, N'outbox', [changefeed].[outbox_of](@name));
        set @text = [changefeed].[filled](@text, N'S', @shard_key_type);
        set @text = [changefeed].[filled](@text, N'S_default',
            case when @shard_key_type = N'uniqueidentifier' then N'' else N' default (0)' end);
        set @text = [changefeed].[filled](@text, N'S_parameter',
            case when @shard_key_type = N'uniqueidentifier' then N'' else N' = 0' end);
        set @text = [changefeed].[filled](@text, N'feed_id', convert(nvarchar(20), @feed_id));
        set @text = [changefeed].[filled](@text, N'max_ahead_ms',
            convert(nvarchar(20), @max_ahead_ms));
        set @text = [changefeed].[filled](@text, N'K_definitions', isnull(@definitions, N''));
        set @text = [changefeed].[filled](@text, N'K', isnull(@columns, N''));
        set @text = [changefeed].[filled](@text, N'O', isnull(@outbox_columns, N''));
        set @text = [changefeed].[filled](@text, N'K_equal', isnull(@keys_equal, N''));
        set @text = [changefeed].[filled](@text, N'P',
            case when @positions = N'ulid' then N'ulid' else N'sequence_number' end);
        set @text = [changefeed].[filled](@text, N'P_type',
            case when @positions = N'ulid' then N'binary(16)' else N'bigint' end);
        set @text = [changefeed].[filled](@text, N'integers',
            case when @positions = N'ulid' then N'0' else N'1' end);
        set @text = [changefeed].[filled](@text, N'lock',
            case when @both_modes = 1 then N'drain_outbox' else N'lock_shard' end);
        set @text = replace(@text collate Latin1_General_BIN2,
            N'{~}' collate Latin1_General_BIN2, N'{');

        set @object = case when @template = N'outbox' then [changefeed].[outbox_of](@name)
            else N'[changefeed].' + quotename(@template + N':' + @name) end;
        if @kind = N'procedure'
        begin
            set @statement = N'drop procedure if exists ' + @object;
            exec sp_executesql @statement;
            exec sp_executesql @text;
        end;
        -- An existing function is kept, because it cannot be dropped while a user's default
        -- constraint refers to it.
        if @kind = N'function' and object_id(@object, N'FN') is null
            exec sp_executesql @text;
        if @kind = N'table' and object_id(@object, N'U') is null
        begin
            exec sp_executesql @text;
            -- Lock escalation would let one large write lock the whole table and block all other
            -- writers. Babelfish never escalates locks, and rejects this option.
            set @statement = N'alter table ' + @object + N' set (lock_escalation = disable)';
            if serverproperty(N'BabelfishVersion') is null
                exec sp_executesql @statement;
        end;
    end;
end;
go

-- Creates a feed's roles for writers and readers, and grants their permissions. Readers need only
-- EXECUTE, because ownership chaining gives the procedures access to the feed's tables.
create procedure [changefeed].[grant_feed] @name nvarchar(100)
as
begin
    set nocount on;
    declare @outbox bit, @both_modes bit, @positions nvarchar(10), @sql nvarchar(max),
        @grant_number int;
    declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
    declare @writers nvarchar(128) = @schema + N'.writers:' + @name;
    declare @readers nvarchar(128) = @schema + N'.readers:' + @name;
    select @outbox = f.outbox, @both_modes = f.both_modes, @positions = f.positions
    from [changefeed].[feed] as f where f.name = @name;

    if not exists (select 1 from sys.database_principals where name = @writers)
    begin
        set @sql = N'create role ' + quotename(@writers);
        exec sp_executesql @sql;
    end;
    -- UPDATE permission lets a user exhaust the sequence, so only writers that need it get it.
    -- Serialised writers of ULIDs call NEXT VALUE FOR themselves. On Babelfish, which has no
    -- ownership chaining, the default of order_sequence needs the permission too.
    set @sql = N'revoke update on [changefeed].[sequence] from ' + quotename(@writers);
    if (@outbox = 0 or @both_modes = 1) and @positions = N'ulid'
        or serverproperty(N'BabelfishVersion') is not null
        set @sql = N'grant update on [changefeed].[sequence] to ' + quotename(@writers);
    exec sp_executesql @sql;
    if @outbox = 0 or @both_modes = 1
    begin
        set @sql = N'grant execute on [changefeed].' + quotename(N'lock_feed:' + @name) + N' to '
            + quotename(@writers) + N';';
        if @positions = N'ulid'
            set @sql = @sql + N' grant execute on [changefeed].' + quotename(N'ulid:' + @name)
                + N' to ' + quotename(@writers) + N';';
        if @both_modes = 1
            set @sql = @sql + N' grant insert on [changefeed].' + quotename(N'feed:' + @name)
                + N' to ' + quotename(@writers) + N';';
        exec sp_executesql @sql;
    end;
    if @outbox = 0
        return;
    set @sql = N'grant insert on ' + [changefeed].[outbox_of](@name) + N' to '
        + quotename(@writers) + N';';
    -- Writers get no INSERT permission on the built-in outbox, because they must use the append
    -- procedures, which take the locks that order events.
    if @name <> N'outbox'
        exec sp_executesql @sql;

    if not exists (select 1 from sys.database_principals where name = @readers)
    begin
        set @sql = N'create role ' + quotename(@readers);
        exec sp_executesql @sql;
    end;
    set @sql = N'grant execute on [changefeed].' + quotename(N'read_feed:' + @name) + N' to '
        + quotename(@readers) + N'; grant execute on [changefeed].'
        + quotename(N'read_page:' + @name) + N' to ' + quotename(@readers)
        + N'; grant execute on [changefeed].' + quotename(N'position_at:' + @name) + N' to '
        + quotename(@readers) + N';';
    exec sp_executesql @sql;

    -- The relay's role also calls the procedures of the built-in outbox's feed. Its permissions are
    -- granted again here, because recreating a procedure drops them.
    if @name <> N'outbox'
        or not exists (select 1 from sys.database_principals where name = @schema + N'.relay')
        return;
    set @grant_number = 1;
    while @grant_number <= 7
    begin
        set @sql = N'grant execute on [changefeed].' + quotename(case @grant_number
            when 1 then N'read_feed:outbox' when 2 then N'read_page:outbox'
            when 3 then N'position_at:outbox' when 4 then N'prune_feed:outbox'
            -- The relay needs these last three to advance the ULID time of a partition that has no
            -- new events.
            when 5 then N'lock_shard:outbox' when 6 then N'update_state:outbox'
            else N'random_bytes' end) + N' to ' + quotename(@schema + N'.relay');
        exec sp_executesql @sql;
        set @grant_number = @grant_number + 1;
    end;
end;
go
