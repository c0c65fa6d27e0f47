-- Deletes record @P2 of kind @P1 if it has version @P3. It locks only that row.
delete from [changefeed].[relay_record] where kind = @P1 and name = @P2 and record_version = @P3;
