-- The version of the tables, 0 where there are none, and the oldest version that a program may know
-- to run on them. Takes no lock.
declare @version int = 0, @oldest int;
if object_id(N'[changefeed].[migration]', N'U') is not null
    select @version = isnull(max(version), 0) from [changefeed].[migration];
if @version >= 4
    select @oldest = compatible_from from [changefeed].[compatibility] where version = @version;
select @version as version, isnull(@oldest, @version) as compatible_from;
