-- Deletes up to @P1 expired documents. It takes row locks, but no application lock.
exec [changefeed].[expire_documents] @P1;
