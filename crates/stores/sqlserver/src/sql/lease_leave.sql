-- Removes relay @P2 from the running relays of group @P1. It locks only that row.
delete from [changefeed].[relay] where group_name = @P1 and relay = @P2;
