-- Rolls back the transaction of begin.sql, unless an error has already done so.
set implicit_transactions off;
if @@trancount > 0 rollback transaction;
