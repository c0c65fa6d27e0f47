-- Records the schema's version, and the oldest version whose programs may use it.

if not exists (select 1 from [changefeed].[compatibility] where version = 10)
    insert into [changefeed].[compatibility] (version, compatible_from) values (10, 9);
if not exists (select 1 from [changefeed].[migration] where version = 10)
    insert into [changefeed].[migration] (version) values (10);
go
