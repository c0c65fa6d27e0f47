-- Extends the leases in the JSON array @P1, and their holders' rows in [relay], to @P2 ms from now.
-- Returns the renewed leases, the running relays of group @P3, whether any dead letter is requeued,
-- and a number that rises with each entry of the history and each change of what is wanted.
--
-- Each statement commits alone, so that two relays cannot deadlock across statements. A lost lease
-- never returns with the same epoch, so a lease that the SELECT finds was also renewed by the
-- UPDATE.
set nocount on;
declare @now datetime2(3) = sysutcdatetime();
declare @until datetime2(3) = dateadd(millisecond, @P2, @now);
declare @held table (
    n int not null primary key,
    group_name nvarchar(255) collate Latin1_General_BIN2 not null,
    [partition] nvarchar(32) collate Latin1_General_BIN2 not null,
    holder nvarchar(255) collate Latin1_General_BIN2 not null,
    epoch bigint not null);
insert into @held (n, group_name, [partition], holder, epoch)
select n, g, p, h, e
from openjson(@P1) with (
    n int '$.n',
    g nvarchar(255) '$.g',
    p nvarchar(32) '$.p',
    h nvarchar(255) '$.h',
    e bigint '$.e');
update l set expires_at = @until
from [changefeed].[lease] as l
join @held as h on h.group_name = l.group_name and h.[partition] = l.[partition]
    and h.holder = l.holder and h.epoch = l.epoch
where l.released = 0;
update r set expires_at = @until
from [changefeed].[relay] as r
join (select distinct group_name, holder from @held) as h
    on h.group_name = r.group_name and h.holder = r.relay;
select h.n
from @held as h
join [changefeed].[lease] as l on h.group_name = l.group_name and h.[partition] = l.[partition]
    and h.holder = l.holder and h.epoch = l.epoch
where l.released = 0;
-- An expiry over twice the time to live ahead shows that the server's clock was set back. The list
-- is then empty, which makes the caller run lease_join.sql, and that corrects the expiries.
select relay from [changefeed].[relay] where group_name = @P3 and expires_at > @now
    and not exists (select 1 from [changefeed].[relay] as a
        where a.group_name = @P3 and a.expires_at > dateadd(millisecond, 2 * a.ttl_ms, @now))
order by relay;
select case when exists (select 1 from [changefeed].[dead_letter] where state = 'requeued')
    then 1 else 0 end as requeued,
    (select isnull(max(number), 0) from [changefeed].[history])
        + (select isnull(max(record_version), 0) from [changefeed].[relay_record]
            where kind = N'wanted') as revision;
