-- Commits the transaction of begin.sql, which has @@TRANCOUNT = 2. Any other count means that it
-- ended early. Committing then would save only the statements that ran afterwards, so they are
-- rolled back.
set implicit_transactions off;
if @@trancount <> 2
begin
    if @@trancount > 0
        rollback transaction;
    throw 77101, N'changefeed: the transaction ended early, so nothing was saved; return errors', 1;
end;
commit transaction;
commit transaction;
