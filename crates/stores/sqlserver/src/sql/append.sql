-- Appends events in the caller's transaction. @P1 is the events as JSON, @P2 their concatenated
-- payloads, and @P4 their sorted keys as JSON. @P3 = 1 skips events whose ids were appended before.
-- Each key stays locked until the transaction ends, so a key's events are delivered in commit
-- order. An error rolls back the caller's whole transaction.
set nocount on;
set xact_abort on;
-- Under SERIALIZABLE (level 4), the search for duplicate ids would take range locks that block
-- other writers. The caller's level is restored when this call returns.
if @P3 = 1 and exists (select 1 from sys.dm_exec_sessions
    where session_id = @@spid and transaction_isolation_level = 4)
    set transaction isolation level read committed;
exec [changefeed].[append_batch] @P1, @P2, @P3, @P4;
-- The headers arrive as a JSON string inside @P1. Babelfish's OPENJSON does not unescape strings,
-- so the stored headers are unescaped here.
if serverproperty(N'BabelfishVersion') is not null
    exec sp_executesql N'update [changefeed].[outbox]
        set headers = cast(json_extract_path_text(
            cast(cast(N''{"d":"'' + headers + N''"}'' as pg_catalog.text) as json), ''d'')
            as nvarchar(max))
        where left(headers, 2) = N''{\'' and id in (
            select convert(uniqueidentifier, i) from openjson(@events) with (i nvarchar(36)))',
        N'@events nvarchar(max)', @P1;
