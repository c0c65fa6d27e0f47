-- Creates the procedures that append one event, and the one that expires recorded event ids.
--
-- An append validates and locks first, and only then sets XACT_ABORT and writes. So a refused
-- append has written nothing, and leaves the caller's transaction open. If it rolled back instead,
-- a driver might not notice, and would autocommit the caller's next statements.

drop procedure if exists [changefeed].[prepare_event];
drop procedure if exists [changefeed].[write_event];
drop procedure if exists [changefeed].[append_event];
drop procedure if exists [changefeed].[append];
drop procedure if exists [changefeed].[append_at];
drop procedure if exists [changefeed].[append_json];
drop procedure if exists [changefeed].[expire_event_ids];
go

-- Validates an event and takes its locks, without writing anything. @is_known returns 1 if the
-- event's id was appended before. A delayed event (@due is set) takes the shared lock 'later'
-- instead of its key's lock, which keeps move_first away from that key until the transaction ends.
create procedure [changefeed].[prepare_event]
    @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @payload varbinary(max),
    @content_type nvarchar(max), @headers nvarchar(max), @id uniqueidentifier, @due datetime2(7),
    @is_known bit output
as
begin
    set nocount on;
    declare @problem nvarchar(2048), @name nvarchar(1024);
    set @problem = [changefeed].[text_problem](N'key', @key, 1024, 0);
    if @problem is null
        set @problem = [changefeed].[text_problem](N'topic', @topic, 255, 0);
    if @problem is null
        set @problem = [changefeed].[text_problem](N'type', @type, 255, 0);
    if @problem is null
        set @problem = [changefeed].[text_problem](N'content_type', @content_type, 255, 0);
    -- Valid JSON may begin with tabs or line breaks, but headers_problem skips only spaces. So the
    -- white space before the opening brace is removed.
    declare @brace int = charindex(N'{', left(@headers, 100));
    if @brace > 1 and isjson(@headers) = 1 and charindex(N'[', left(@headers, @brace)) = 0
        set @headers = substring(@headers, @brace, len(@headers));
    if @problem is null and @headers is not null
        set @problem = [changefeed].[headers_problem](@headers);
    if @problem is null and (@payload is null or datalength(@payload) > 16777216)
        set @problem = N'payload is null or has more than 16777216 bytes; send a reference instead';
    if @problem is null and @due not between '1970-01-01T00:00:00' and '9999-12-31T23:59:59.999'
        set @problem = N'not_before must be a time in the years 1970 to 9999';
    if @problem is not null
    begin
        -- Percent signs are doubled, because THROW treats them as format specifiers.
        set @problem = N'changefeed: ' + replace(@problem, N'%', N'%%');
        throw 77102, @problem, 1;
    end;
    set @name = @key;
    if @due is null
        exec [changefeed].[lock_name] N'key', @name, 'Exclusive';
    set @is_known = 0;
    if @id is not null
    begin
        -- This lock waits for any open transaction that appends the same id, so that the check
        -- below sees its row. READCOMMITTEDLOCK keeps a SERIALIZABLE caller from locking a range of
        -- other ids.
        set @name = convert(nvarchar(36), @id);
        exec [changefeed].[lock_name] N'id', @name, 'Exclusive';
        if exists (select 1 from [changefeed].[event_id] with (readcommittedlock) where id = @id)
            set @is_known = 1;
    end;
    if @due is not null and @is_known = 0
    begin
        set @name = convert(nvarchar(36), [changefeed].[key_hash](@key));
        exec [changefeed].[lock_name] N'later', @name, 'Shared';
    end;
end;
go

-- Writes an event that prepare_event has accepted, and generates an id if @id is null. A delayed
-- event goes to [later]. Its id is recorded with the year 9999, so that the id cannot expire while
-- the event waits.
create procedure [changefeed].[write_event]
    @key nvarchar(1024), @topic nvarchar(255), @type nvarchar(255), @payload varbinary(max),
    @content_type nvarchar(255), @headers nvarchar(max), @id uniqueidentifier output,
    @due datetime2(7), @first int, @count int, @records_new_id bit
as
begin
    set nocount on;
    set xact_abort on;
    set rowcount 0;
    declare @now datetime2(3) = sysutcdatetime(), @hash bigint = [changefeed].[key_hash](@key);
    declare @is_made bit = case when @id is null then 1 else 0 end, @transaction_id bigint;
    if @is_made = 1
        set @id = [changefeed].[uuid7]([changefeed].[time_ms](@now), newid());
    if @due is null
    begin
        if @is_made = 0 or @records_new_id = 1
            insert into [changefeed].[event_id] (id, appended_at, is_made)
            values (@id, @now, @is_made);
        insert into [changefeed].[outbox] (shard_id, time_hint, id, [key], topic, type,
            content_type, headers, payload, appended_at)
        values (@first + convert(int, @hash % @count), @now, @id, @key, @topic, @type,
            @content_type, @headers, @payload, @now);
        return;
    end;
    if serverproperty(N'BabelfishVersion') is null
        set @transaction_id = current_transaction_id();
    insert into [changefeed].[event_id] (id, appended_at, is_made)
    values (@id, '9999-12-31T00:00:00', @is_made);
    insert into [changefeed].[later] (key_hash, not_before, id, [key], topic, type, content_type,
        headers, payload, transaction_id)
    values (@hash, @due, @id, @key, @topic, @type, @content_type, @headers, @payload,
        @transaction_id);
end;
go

-- Implements append, append_at and append_json. If they have found an invalid argument, they pass
-- its message as @problem. Generated ids are recorded too, because a caller that reuses its @id
-- OUTPUT variable passes the previous event's id back in by mistake.
create procedure [changefeed].[append_event]
    @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @payload varbinary(max),
    @content_type nvarchar(max), @headers nvarchar(max), @id uniqueidentifier output,
    @on_duplicate varchar(6), @not_before datetimeoffset, @problem nvarchar(200)
as
begin
    set nocount on;
    declare @first int, @count int, @is_known bit, @due datetime2(7);
    begin try
        if @problem is not null
            throw 77102, @problem, 1;
        if isnull(@on_duplicate, '') not in ('fail', 'ignore')
            throw 77102, N'changefeed: @on_duplicate must be fail or ignore', 1;
        if @not_before is not null
            set @due = convert(datetime2(7), switchoffset(@not_before, '+00:00'));
        exec [changefeed].[begin_append] @first output, @count output;
        exec [changefeed].[prepare_event] @key, @topic, @type, @payload, @content_type, @headers,
            @id, @due, @is_known output;
        if @is_known = 1
        begin
            -- If Postrider generated this id, the caller has reused an OUTPUT variable for a new
            -- event. Ignoring that event as a duplicate would lose it, so the call fails even with
            -- 'ignore'.
            if exists (select 1 from [changefeed].[event_id] with (readcommittedlock)
                where id = @id and is_made = 1)
                throw 77201, N'changefeed: @id still has an earlier call''s id; set it to null', 1;
            if @on_duplicate = 'fail'
                throw 77201, N'changefeed: an event with this id was already appended', 1;
        end;
    end try
    begin catch
        exec [changefeed].[rethrow_with_code];
        throw;
    end catch;
    if @is_known = 0
        exec [changefeed].[write_event] @key, @topic, @type, @payload, @content_type, @headers,
            @id output, @due, @first, @count, 1;
end;
go

-- Appends one event in the caller's transaction. If @id is null, it returns a generated id. An @id
-- that was appended before is an error, unless @on_duplicate is 'ignore', which keeps the first
-- event. The key and a given id stay locked until the transaction ends.
create procedure [changefeed].[append]
    @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @payload varbinary(max),
    @content_type nvarchar(max) = N'application/octet-stream', @headers nvarchar(max) = null,
    @id uniqueidentifier = null output, @on_duplicate varchar(6) = 'fail'
as
begin
    exec [changefeed].[append_event] @key, @topic, @type, @payload, @content_type, @headers,
        @id output, @on_duplicate, null, null;
end;
go

-- Appends an event like the procedure append, but delays its delivery until @not_before. That
-- parameter's type omits the default precision of 7, because Babelfish rejects datetimeoffset(7).
create procedure [changefeed].[append_at]
    @not_before datetimeoffset, @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max),
    @payload varbinary(max), @content_type nvarchar(max) = N'application/octet-stream',
    @headers nvarchar(max) = null, @id uniqueidentifier = null output,
    @on_duplicate varchar(6) = 'fail'
as
begin
    set nocount on;
    declare @problem nvarchar(200);
    if @not_before is null
        set @problem = N'changefeed: not_before must be a time in the years 1970 to 9999';
    exec [changefeed].[append_event] @key, @topic, @type, @payload, @content_type, @headers,
        @id output, @on_duplicate, @not_before, @problem;
end;
go

-- Appends an event whose payload is a JSON object or array, given as text. The payload is stored as
-- UTF-8, whereas casting nvarchar to varbinary would give UTF-16.
create procedure [changefeed].[append_json]
    @key nvarchar(max), @topic nvarchar(max), @type nvarchar(max), @payload nvarchar(max),
    @headers nvarchar(max) = null, @id uniqueidentifier = null output,
    @on_duplicate varchar(6) = 'fail', @not_before datetimeoffset = null
as
begin
    set nocount on;
    declare @problem nvarchar(200), @bytes varbinary(max);
    if isnull(isjson(@payload), 0) = 0
        set @problem = N'changefeed: the payload must be a JSON object or array';
    if @problem is null
        set @bytes = [changefeed].[long_utf8](@payload);
    exec [changefeed].[append_event] @key, @topic, @type, @bytes, N'application/json', @headers,
        @id output, @on_duplicate, @not_before, @problem;
end;
go

-- Deletes up to @batch event ids that were recorded over an hour before @oldest, the time of the
-- oldest retained event. A future @oldest counts as now, so that a caller cannot delete recent ids.
create procedure [changefeed].[expire_event_ids] @oldest datetime2(3), @batch int
as
begin
    set nocount on;
    if @oldest > sysutcdatetime()
        set @oldest = sysutcdatetime();
    delete top (@batch) from [changefeed].[event_id] where appended_at < dateadd(hour, -1, @oldest);
end;
go
