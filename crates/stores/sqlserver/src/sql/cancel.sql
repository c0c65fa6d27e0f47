-- Cancels the delayed event @P1. No delayed event of its key enters the outbox until the caller's
-- transaction ends. A call without a transaction is refused, because it would commit at once. With
-- IMPLICIT_TRANSACTIONS on (@@OPTIONS & 2), the procedure begins the caller's transaction itself.
set xact_abort on;
if @@trancount = 0 and @@options & 2 = 0
    throw 77101, N'changefeed: cancel was called outside a transaction; begin one', 1;
exec [changefeed].[cancel] @P1;
