-- Creates ('c'), replaces ('r') or deletes ('d') documents with partition key @P3, in the caller's
-- transaction, and stops at the first operation that fails. @P1 lists the operations as JSON, with
-- offsets into @P2 for their data and expected etags. The application lock @P4 blocks other saves
-- to this partition key until the transaction ends.
--
-- The first result has the outcome, and the ordinal of the operation that failed. If that
-- document's etag differs, it also has the current etag.
set nocount on;
declare @succeeded int = 0, @already_exists int = 1, @not_found int = 2, @etag_differs int = 3;
declare @lock_refused int = 4;
declare @now datetime2(3);
declare @operations table (
    ordinal int not null primary key,
    verb char(1) not null,
    id nvarchar(255) collate Latin1_General_BIN2 not null,
    [type] nvarchar(255) null,
    ttl bigint null,
    deleted bit null,
    data_at int not null,
    data_bytes int not null,
    wanted binary(8) null);
insert into @operations (ordinal, verb, id, [type], ttl, deleted, data_at, data_bytes, wanted)
select ordinal, verb, id, document_type, ttl, deleted, data_at, data_bytes,
    case when wanted_at is null then null
        else convert(binary(8), substring(@P2, wanted_at + 1, 8)) end
from openjson(@P1) with (
    ordinal int '$.ordinal',
    verb char(1) '$.verb',
    id nvarchar(255) '$.id',
    document_type nvarchar(255) '$.document_type',
    ttl bigint '$.ttl',
    deleted bit '$.deleted',
    data_at int '$.data_at',
    data_bytes int '$.data_bytes',
    wanted_at int '$.wanted_at');
declare @saved table (ordinal int not null primary key, etag binary(8) not null);
declare @index int = 0, @outcome int = @succeeded;
declare @count int = (select count(*) from @operations);
declare @operation char(1), @id nvarchar(255), @expected_etag binary(8), @etag binary(8);
declare @number bigint, @alive bit;
declare @lock int;
exec @lock = [changefeed].[lock_document] @P4;
if @lock < 0
    set @outcome = @lock_refused;
-- The clock is read after the lock is granted, so that a document that expired during the wait
-- counts as missing.
set @now = sysutcdatetime();
while @index < @count and @outcome = @succeeded
begin
    set @number = null;
    set @etag = null;
    select @operation = verb, @id = id, @expected_etag = wanted
    from @operations where ordinal = @index;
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
        set @outcome = @already_exists;
    else if @operation <> 'c' and @number is null
        set @outcome = @not_found;
    else if @operation <> 'c' and @expected_etag is not null and @expected_etag <> @etag
        set @outcome = @etag_differs;
    else
    begin
        if @operation = 'c'
            insert into [changefeed].[document]
                (partition_key, id, [type], data, ttl, deleted, written_at)
            select @P3, id, [type], substring(@P2, data_at + 1, data_bytes), ttl, deleted, @now
            from @operations where ordinal = @index;
        if @operation = 'r'
        begin
            update x set [type] = y.[type], data = substring(@P2, y.data_at + 1, y.data_bytes),
                ttl = y.ttl, deleted = y.deleted, written_at = @now
            from [changefeed].[document] as x
            join @operations as y on y.ordinal = @index
            where x.number = @number;
            -- expire_documents takes no application lock, so it may have deleted the row since it
            -- was read.
            if @@rowcount = 0
                set @outcome = @not_found;
        end;
        if @operation = 'd'
        begin
            delete from [changefeed].[document] where number = @number;
            if @@rowcount = 0
                set @outcome = @not_found;
        end
        else
            select @etag = convert(binary(8), etag)
            from [changefeed].[document] where partition_key = @P3 and id = @id;
        if @outcome = @succeeded
        begin
            insert into @saved (ordinal, etag) values (@index, @etag);
            set @index = @index + 1;
        end;
    end;
end;
select @outcome as outcome, @index as ordinal, @etag as etag;
select ordinal, etag from @saved order by ordinal;
