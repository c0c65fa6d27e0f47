-- Records the schema's version, and protects its procedures from the scripts of older releases,
-- which an application's migration tool may still run.

drop trigger if exists [changefeed].[keep_procedures];
go

-- Saves the procedures of which older releases have other definitions. Each is saved as an ALTER
-- statement, so that restoring it keeps its permissions.
delete from [changefeed].[procedure_text] where version <= 9;
insert into [changefeed].[procedure_text] (name, version, text)
select v.name, 9,
    stuff(m.definition, charindex(N'create procedure', lower(m.definition)), 6, N'alter')
from (values (N'append'), (N'append_at'), (N'append_json'), (N'append_many'), (N'begin_append'),
    (N'cancel'), (N'first_time'), (N'lock_key'), (N'prune_inbox'), (N'reset_for_tests'),
    (N'rethrow_with_code')) as v (name)
left join sys.sql_modules as m on m.object_id = object_id(N'[changefeed].' + quotename(v.name));
go

-- An older release's script ends by inserting its version into [compatibility], unless that row
-- exists. This trigger then restores the current procedures, before the script commits. It also
-- deletes the rows of older versions, so that the next such script fires it again.
create trigger [changefeed].[keep_procedures] on [changefeed].[compatibility] after insert
as
begin
    set nocount on;
    declare @newest int = (select max(version) from [changefeed].[compatibility]);
    declare @name nvarchar(128), @sql nvarchar(max);
    if exists (select 1 from inserted where version < @newest)
        set @name = (select min(name) from [changefeed].[procedure_text]);
    while @name is not null
    begin
        set @sql = (select top (1) text from [changefeed].[procedure_text] where name = @name
            order by version desc);
        exec (@sql);
        set @name = (select min(name) from [changefeed].[procedure_text] where name > @name);
    end;
    delete from [changefeed].[compatibility] where version < @newest;
end;
go

if not exists (select 1 from [changefeed].[compatibility] where version = 9)
    insert into [changefeed].[compatibility] (version, compatible_from) values (9, 4);
if not exists (select 1 from [changefeed].[migration] where version = 9)
    insert into [changefeed].[migration] (version) values (9);
go
