-- Appends the events in the JSON array @P1, some of which are delayed. @P2 says whether a duplicate
-- id fails or is ignored. Their keys and ids stay locked until the caller's transaction ends.
set nocount on;
set xact_abort on;
exec [changefeed].[append_many] @P1, @P2;
