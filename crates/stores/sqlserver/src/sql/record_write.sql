-- Gives record @P2 of kind @P1 the content @P4 if it has version @P3, which is 0 for a missing
-- record. It locks only that row. If two callers insert the same record at once, one violates the
-- primary key, retries, and then finds the record.
set nocount on;
declare @written int;
if @P3 = 0
begin
    insert into [changefeed].[relay_record] (kind, name, record_version, content)
    select @P1, @P2, 1, @P4
    where not exists (select 1 from [changefeed].[relay_record] where kind = @P1 and name = @P2);
    set @written = @@rowcount;
end
else
begin
    update [changefeed].[relay_record]
    set record_version = record_version + 1, content = @P4, written_at = sysutcdatetime()
    where kind = @P1 and name = @P2 and record_version = @P3;
    set @written = @@rowcount;
end;
select @written as written;
