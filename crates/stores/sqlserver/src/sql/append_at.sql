-- Appends the events of @P1 (JSON), of which some are for later, with the locks of append.sql.
-- An older schema lacks the procedure, and so refuses.
set nocount on;
set xact_abort on;
exec [changefeed].[append_many] @P1, @P2;
