-- Keeps the key's waiting events from being moved until the caller's transaction ends. Without one,
-- the procedure would commit at once. Bit 2 is IMPLICIT_TRANSACTIONS, under which it begins one.
set xact_abort on;
if @@trancount = 0 and @@options & 2 = 0
    throw 77101, N'changefeed: cancel was called outside a transaction; begin one', 1;
exec [changefeed].[cancel] @P1;
