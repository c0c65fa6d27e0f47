-- Grants each role its permissions. Every role here may read [migration], [compatibility] and
-- [store], because each program checks the schema's version and the outbox's id when it connects.

declare @schema nvarchar(128) = substring(N'[changefeed]', 2, len(N'[changefeed]') - 2);
declare @grants table (number int not null primary key, role nvarchar(40) not null,
    actions nvarchar(60) not null, object nvarchar(60) not null, engine nvarchar(10) not null);
declare @number int = 1, @sql nvarchar(max), @engine nvarchar(10) = N'sqlserver';
if serverproperty(N'BabelfishVersion') is not null
    set @engine = N'babelfish';
insert into @grants (number, role, actions, object, engine) values
    (1, N'writers:outbox', N'execute', N'append', N'any'),
    (2, N'writers:outbox', N'execute', N'append_at', N'any'),
    (3, N'writers:outbox', N'execute', N'append_batch', N'any'),
    (4, N'writers:outbox', N'execute', N'append_json', N'any'),
    (5, N'writers:outbox', N'execute', N'append_many', N'any'),
    (6, N'writers:outbox', N'execute', N'appended', N'sqlserver'),
    (7, N'writers:outbox', N'execute', N'cancel', N'any'),
    (8, N'writers:outbox', N'execute', N'lock_key', N'any'),
    (9, N'writers:outbox', N'select', N'compatibility', N'any'),
    (10, N'writers:outbox', N'select', N'event_id', N'any'),
    (11, N'writers:outbox', N'select', N'migration', N'any'),
    (12, N'writers:outbox', N'select', N'store', N'any'),
    (13, N'relay', N'execute', N'acquire_lease', N'any'),
    (14, N'relay', N'execute', N'expire_documents', N'any'),
    (15, N'relay', N'execute', N'expire_event_ids', N'any'),
    (16, N'relay', N'execute', N'fence', N'any'),
    (17, N'relay', N'execute', N'move_due', N'any'),
    (18, N'relay', N'select', N'compatibility', N'any'),
    (19, N'relay', N'select', N'feed:outbox', N'any'),
    (20, N'relay', N'select', N'later', N'any'),
    (21, N'relay', N'select', N'migration', N'any'),
    (22, N'relay', N'select', N'outbox', N'any'),
    (23, N'relay', N'select', N'partition', N'any'),
    (24, N'relay', N'select', N'state:outbox', N'any'),
    (25, N'relay', N'select', N'store', N'any'),
    (26, N'relay', N'select, insert, delete', N'history', N'any'),
    (27, N'relay', N'select, insert, update, delete', N'checkpoint', N'any'),
    (28, N'relay', N'select, insert, update, delete', N'dead_letter', N'any'),
    (29, N'relay', N'select, insert, update, delete', N'relay', N'any'),
    (30, N'relay', N'select, insert, update, delete', N'relay_record', N'any'),
    (31, N'relay', N'select, insert, update, delete', N'sink_rate', N'any'),
    (32, N'relay', N'select, update', N'lease', N'any'),
    (33, N'documents', N'execute', N'lock_document', N'any'),
    (34, N'documents', N'select', N'compatibility', N'any'),
    (35, N'documents', N'select', N'migration', N'any'),
    (36, N'documents', N'select', N'store', N'any'),
    (37, N'documents', N'select, insert, update, delete', N'document', N'any'),
    (38, N'inbox', N'execute', N'first_time', N'any'),
    (39, N'inbox', N'execute', N'lock_inbox', N'any'),
    (40, N'inbox', N'execute', N'prune_inbox', N'any'),
    (41, N'inbox', N'select', N'compatibility', N'any'),
    (42, N'inbox', N'select', N'migration', N'any'),
    (43, N'inbox', N'select', N'store', N'any'),
    (44, N'inbox', N'select, insert, delete', N'inbox', N'any'),
    -- Babelfish has no ownership chaining, so there a role also needs permissions on the tables
    -- that procedures use on its behalf.
    (45, N'writers:outbox', N'insert', N'outbox', N'babelfish'),
    (46, N'writers:outbox', N'insert', N'event_id', N'babelfish'),
    (47, N'relay', N'select, delete', N'event_id', N'babelfish'),
    (48, N'relay', N'insert, delete', N'lease', N'babelfish'),
    (49, N'relay', N'select, delete', N'document', N'babelfish'),
    (50, N'relay', N'select, delete', N'inbox', N'babelfish');
while @number <= (select count(*) from @grants)
begin
    set @sql = null;
    select @sql = N'grant ' + g.actions + N' on [changefeed].' + quotename(g.object) + N' to '
        + quotename(@schema + N'.' + g.role)
    from @grants as g where g.number = @number and g.engine in (N'any', @engine);
    if @sql is not null
        exec sp_executesql @sql;
    set @number = @number + 1;
end;
go
