-- Raises an error if the relay could miss events of a user's table: an event is outside the
-- configured shards, READ_COMMITTED_SNAPSHOT is off, or a security policy filters rows. It runs
-- after each read. It holds no lock afterwards.
declare @problem nvarchar(2048);
if (select min(f.shard_id) from {feed} as f) < 0
    or (select max(f.shard_id) from {feed} as f) >= {shards}
    or (select min(w.shard_id) from {waiting} as w) < 0
    or (select max(w.shard_id) from {waiting} as w) >= {shards}
    or exists (select 1 from {feed} as f where f.shard_id is null)
    set @problem = N'changefeed: an event is in a shard that the setting shards = {shards} does '
        + N'not cover; correct the shard or the setting (see docs/stores/sqlserver-tables.md)';
-- Babelfish needs neither check, because it always reads row versions and has no security policies.
if serverproperty(N'BabelfishVersion') is null
begin
    if not exists (select 1 from sys.databases
            where name = db_name() and is_read_committed_snapshot_on = 1)
        set @problem = N'changefeed: reading your table could miss rows and block writers; run '
            + N'ALTER DATABASE CURRENT SET READ_COMMITTED_SNAPSHOT ON';
    if exists (select 1 from sys.security_predicates as sp
            join sys.security_policies as po on po.object_id = sp.object_id
            where po.is_enabled = 1 and sp.predicate_type = 0
                and (sp.target_object_id = object_id({table_text})
                    or object_schema_name(sp.target_object_id) = {schema_text}))
        set @problem = N'changefeed: a security policy filters your table or its feed, so events '
            + N'could be skipped; drop the filter predicate';
end;
if @problem is not null
    throw 77206, @problem, 1;
