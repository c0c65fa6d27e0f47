-- What an error has rolled back already is left alone.
set implicit_transactions off;
if @@trancount > 0 rollback transaction;
