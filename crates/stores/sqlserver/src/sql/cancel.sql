-- Keeps the key's waiting events from being moved until the caller's transaction ends.
exec [changefeed].[cancel] @P1;
