-- Commits only the transaction of begin.sql, and so never the rest of one that was rolled back.
set implicit_transactions off;
if @@trancount <> 2
begin
    if @@trancount > 0
        rollback transaction;
    throw 77101, N'changefeed: the transaction ended early, so nothing was saved; return errors', 1;
end;
commit transaction;
commit transaction;
