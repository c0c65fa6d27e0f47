-- Deletes up to @P1 expired documents, and returns their number. It takes row locks, but no
-- application lock. The procedure ends with its delete, whose count is still in @@rowcount.
exec [changefeed].[expire_documents] @P1;
select convert(bigint, @@rowcount) as removed;
