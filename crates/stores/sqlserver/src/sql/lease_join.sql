-- Registers relay @P2 as running in group @P1 for the next @P3 ms, and returns the group's running
-- relays. Each statement commits alone, so that two relays cannot deadlock across statements.
declare @now datetime2(3) = sysutcdatetime();
declare @until datetime2(3) = dateadd(millisecond, @P3, @now);
delete from [changefeed].[relay] where group_name = @P1 and expires_at <= @now;
-- If the server's clock was set back, a dead relay's leases would last too long. So an expiry over
-- twice the time to live ahead is reset to one time to live from now. The factor of two leaves
-- alone a renewal made since @now was read.
update l set expires_at = dateadd(millisecond, r.ttl_ms, sysutcdatetime())
from [changefeed].[relay] as r
join [changefeed].[lease] as l on l.group_name = r.group_name and l.holder = r.relay
where r.group_name = @P1 and r.expires_at > dateadd(millisecond, 2 * r.ttl_ms, @now)
    and l.expires_at > dateadd(millisecond, 2 * r.ttl_ms, @now);
update [changefeed].[relay] set expires_at = dateadd(millisecond, ttl_ms, sysutcdatetime())
where group_name = @P1 and expires_at > dateadd(millisecond, 2 * ttl_ms, @now);
update [changefeed].[relay] set expires_at = @until, ttl_ms = @P3
where group_name = @P1 and relay = @P2;
if @@rowcount = 0
    insert into [changefeed].[relay] (group_name, relay, expires_at, ttl_ms)
    values (@P1, @P2, @until, @P3);
select relay from [changefeed].[relay] where group_name = @P1 order by relay;
