-- Appends events in the caller's transaction. @P1: the events as JSON, without their payloads.
-- @P2: the payloads, one after the other. @P3: 1 leaves out events whose ids were appended before.
-- @P4: keys to lock, as JSON. Holds, until the transaction ends: the number of partitions as it
-- is, and the lock of each key, taken in the order of the keys, so that a key's order in the feed
-- is the order of its commits. An error rolls the caller's transaction back whole.
set nocount on;
set xact_abort on;
-- Until this call ends: the search for known ids must not lock the range of other writers' ids.
if @P3 = 1 and exists (select 1 from sys.dm_exec_sessions
    where session_id = @@spid and transaction_isolation_level = 4)
    set transaction isolation level read committed;
exec [changefeed].[append_batch] @P1, @P2, @P3, @P4;
-- Babelfish's openjson has kept the escapes of the headers, which are JSON inside a JSON text.
if serverproperty(N'BabelfishVersion') is not null
    exec sp_executesql N'update [changefeed].[outbox]
        set headers = cast(json_extract_path_text(
            cast(cast(N''{"d":"'' + headers + N''"}'' as pg_catalog.text) as json), ''d'')
            as nvarchar(max))
        where left(headers, 2) = N''{\'' and id in (
            select convert(uniqueidentifier, i) from openjson(@events) with (i nvarchar(36)))',
        N'@events nvarchar(max)', @P1;
