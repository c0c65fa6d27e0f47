-- The live relays of group @P1. Takes no lock that lasts.
declare @now datetime2(3) = sysutcdatetime();
select relay from [changefeed].[relay] where group_name = @P1 and expires_at > @now order by relay;
