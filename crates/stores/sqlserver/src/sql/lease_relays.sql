-- Returns the running relays of group @P1. It holds no lock afterwards.
declare @now datetime2(3) = sysutcdatetime();
select relay from [changefeed].[relay] where group_name = @P1 and expires_at > @now order by relay;
