-- Describes the user's table @P1 and its feed in schema @P2, in four result sets: the feed's
-- settings, the table's columns, the key columns in the feed table, and the table's unique indexes
-- of two columns. It holds no lock afterwards.
set nocount on;
declare @table int = object_id(@P1, N'U');
if object_id(quotename(@P2) + N'.[feed]', N'U') is not null
begin
    select f.name, f.table_name, f.outbox, f.shard_key_type, f.positions,
        datediff_big(second, convert(datetime2(3), '1970-01-01T00:00:00'), f.created_at) as created,
        case when serverproperty(N'BabelfishVersion') is null then 0 else 1 end as is_babelfish
    from [changefeed].[feed] as f
    where f.name <> N'outbox' and object_id(f.table_name, N'U') = @table;

    select c.name, type_name(case when t.is_user_defined = 0 then c.user_type_id
        else c.system_type_id end) as type
    from sys.columns as c
    left join sys.types as t on t.user_type_id = c.user_type_id
    where c.object_id = @table order by c.column_id;

    declare @feed int = (
        select top (1) object_id(quotename(@P2) + N'.' + quotename(N'feed:' + f.name), N'U')
        from [changefeed].[feed] as f where object_id(f.table_name, N'U') = @table);
    select c.name from sys.columns as c where c.object_id = @feed and c.column_id > 2;

    select max(case k.key_ordinal when 1 then col_name(@table, k.column_id) end) as first_column,
        max(case k.key_ordinal when 2 then col_name(@table, k.column_id) end) as second_column
    from sys.indexes as i
    join sys.index_columns as k on k.object_id = i.object_id and k.index_id = i.index_id
    where i.object_id = @table and i.is_unique = 1 and i.is_disabled = 0 and k.key_ordinal > 0
    group by i.index_id having count(*) = 2;
end;
