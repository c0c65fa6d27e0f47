-- Creates ('c'), replaces ('r') or deletes ('d') documents with partition key @P3, in the caller's
-- transaction, and stops at the first operation that fails. @P1 lists the operations as JSON, with
-- offsets into @P2 for their data and expected etags. The application lock @P4 blocks other saves
-- to this partition key until the transaction ends.
--
-- The outcome is 0 for success, 1 if the document already exists, 2 if it is missing, 3 if its etag
-- differs (the current etag is returned), and 4 if the lock was not granted.
set nocount on;
declare @now datetime2(3);
declare @operations table (
    n int not null primary key,
    op char(1) not null,
    id nvarchar(255) collate Latin1_General_BIN2 not null,
    [type] nvarchar(255) null,
    ttl bigint null,
    deleted bit null,
    data_at int not null,
    data_bytes int not null,
    wanted binary(8) null);
insert into @operations (n, op, id, [type], ttl, deleted, data_at, data_bytes, wanted)
select n, p, i, t, s, d, o, l,
    case when w is null then null else convert(binary(8), substring(@P2, w + 1, 8)) end
from openjson(@P1) with (
    n int '$.n',
    p char(1) '$.p',
    i nvarchar(255) '$.i',
    t nvarchar(255) '$.t',
    s bigint '$.s',
    d bit '$.d',
    o int '$.o',
    l int '$.l',
    w int '$.w');
declare @saved table (n int not null primary key, etag binary(8) not null);
declare @index int = 0, @outcome int = 0, @count int = (select count(*) from @operations);
declare @operation char(1), @id nvarchar(255), @expected_etag binary(8), @etag binary(8);
declare @number bigint, @alive bit;
declare @lock int;
exec @lock = [changefeed].[lock_document] @P4;
if @lock < 0
    set @outcome = 4;
-- The clock is read after the lock is granted, so that a document that expired during the wait
-- counts as missing.
set @now = sysutcdatetime();
while @index < @count and @outcome = 0
begin
    set @number = null;
    set @etag = null;
    select @operation = op, @id = id, @expected_etag = wanted from @operations where n = @index;
    select @number = number, @etag = convert(binary(8), etag),
        @alive = case when ttl < 0 or dateadd(second, convert(int, ttl), written_at) > @now
            then 1 else 0 end
    from [changefeed].[document] where partition_key = @P3 and id = @id;
    if @number is not null and @alive = 0
    begin
        delete from [changefeed].[document] where number = @number;
        set @number = null;
        set @etag = null;
    end;
    if @operation = 'c' and @number is not null
        set @outcome = 1;
    else if @operation <> 'c' and @number is null
        set @outcome = 2;
    else if @operation <> 'c' and @expected_etag is not null and @expected_etag <> @etag
        set @outcome = 3;
    else
    begin
        if @operation = 'c'
            insert into [changefeed].[document]
                (partition_key, id, [type], data, ttl, deleted, written_at)
            select @P3, id, [type], substring(@P2, data_at + 1, data_bytes), ttl, deleted, @now
            from @operations where n = @index;
        if @operation = 'r'
        begin
            update x set [type] = y.[type], data = substring(@P2, y.data_at + 1, y.data_bytes),
                ttl = y.ttl, deleted = y.deleted, written_at = @now
            from [changefeed].[document] as x
            join @operations as y on y.n = @index
            where x.number = @number;
            -- expire_documents takes no application lock, so it may have deleted the row since it
            -- was read.
            if @@rowcount = 0
                set @outcome = 2;
        end;
        if @operation = 'd'
        begin
            delete from [changefeed].[document] where number = @number;
            if @@rowcount = 0
                set @outcome = 2;
        end
        else
            select @etag = convert(binary(8), etag)
            from [changefeed].[document] where partition_key = @P3 and id = @id;
        if @outcome = 0
        begin
            insert into @saved (n, etag) values (@index, @etag);
            set @index = @index + 1;
        end;
    end;
end;
select @outcome as outcome, @index as n, @etag as etag;
select n, etag from @saved order by n;
