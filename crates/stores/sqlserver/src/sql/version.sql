-- Returns the schema's version, or 0 if it is not installed. A program may use the schema if it was
-- built for at least the version compatible_from. It holds no lock afterwards.
declare @version int = 0, @oldest int;
if object_id(N'[changefeed].[migration]', N'U') is not null
    select @version = isnull(max(version), 0) from [changefeed].[migration];
if @version >= 4
    select @oldest = compatible_from from [changefeed].[compatibility] where version = @version;
select @version as version, isnull(@oldest, @version) as compatible_from;
