-- Stores dead letters for consumer @P5, and skips those that are already stored. @P6 describes them
-- as JSON, @P7 has their concatenated payloads, and @P8 their positions, 16 bytes each. It also
-- creates the consumer's checkpoint row if that is missing, so that retention keeps the events that
-- the consumer has not read. @P1 to @P4 identify the caller's lease, which [fence] checks and keeps
-- locked until the commit.
set nocount on;
declare @now datetime2(3) = sysutcdatetime();
declare @letters table (
    n int not null primary key,
    [position] binary(16) not null,
    state varchar(8) not null,
    reason nvarchar(max) not null,
    attempts bigint not null,
    appended_ms bigint not null,
    malformed nvarchar(max) null,
    key_hash bigint null,
    id nvarchar(36) null,
    [key] nvarchar(1024) null,
    topic nvarchar(255) null,
    [type] nvarchar(255) null,
    content_type nvarchar(255) null,
    headers nvarchar(max) null,
    payload_at int not null,
    payload_bytes int not null,
    attempt_log nvarchar(max) null);
insert into @letters (n, [position], state, reason, attempts, appended_ms, malformed, key_hash, id,
    [key], topic, [type], content_type, headers, payload_at, payload_bytes, attempt_log)
select n, convert(binary(16), substring(@P8, n * 16 + 1, 16)), s, r, a, m, w, h, i, k, t, e, c, d,
    o, l, g
from openjson(@P6) with (
    n int '$.n',
    s varchar(8) '$.s',
    r nvarchar(max) '$.r',
    a bigint '$.a',
    m bigint '$.m',
    w nvarchar(max) '$.w',
    h bigint '$.h',
    i nvarchar(36) '$.i',
    k nvarchar(1024) '$.k',
    t nvarchar(255) '$.t',
    e nvarchar(255) '$.e',
    c nvarchar(255) '$.c',
    d nvarchar(max) '$.d',
    o int '$.o',
    l int '$.l',
    g nvarchar(max) '$.g');
declare @added int;
begin transaction;
exec [changefeed].[fence] @P1, @P2, @P3, @P4;
insert into [changefeed].[dead_letter]
    (consumer, [partition], [position], state, reason, attempts, parked_at, updated_at, appended_ms,
    malformed, key_hash, id, [key], topic, [type], content_type, headers, payload, attempt_log)
select @P5, @P2, n.[position], n.state, n.reason, n.attempts, @now, @now, n.appended_ms,
    n.malformed, n.key_hash, convert(uniqueidentifier, n.id), n.[key], n.topic, n.[type],
    n.content_type, n.headers, substring(@P7, n.payload_at + 1, n.payload_bytes), n.attempt_log
from @letters as n
where not exists (select 1 from [changefeed].[dead_letter] as d
    where d.consumer = @P5 and d.[partition] = @P2 and d.[position] = n.[position])
order by n.n;
set @added = @@rowcount;
insert into [changefeed].[checkpoint]
    (consumer, [partition], [position], published, dropped, ended, lease_group, updated_at)
select @P5, @P2, null, 0, 0, 0, null, @now
where not exists (
    select 1 from [changefeed].[checkpoint] where consumer = @P5 and [partition] = @P2);
commit transaction;
select @added as added;
