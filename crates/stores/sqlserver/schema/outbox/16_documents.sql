-- Creates the procedures that lock documents for a save, and that delete expired documents.

drop procedure if exists [changefeed].[lock_document];
drop procedure if exists [changefeed].[expire_documents];
go

-- Locks the documents of one partition key, given by its hash, until the transaction ends. Returns
-- a negative number if the lock was not granted.
create procedure [changefeed].[lock_document] @hash nvarchar(32)
as
begin
    declare @granted int, @resource nvarchar(255) = N'[changefeed]/document/' + @hash;
    exec @granted = [changefeed].[take_lock] @resource, 'Exclusive';
    return @granted;
end;
go

-- Deletes up to @batch expired documents. It compares each document's age with its ttl, because
-- adding a huge ttl to a date would overflow.
create procedure [changefeed].[expire_documents] @batch bigint
as
begin
    set nocount on;
    declare @now datetime2(3) = sysutcdatetime();
    delete top (@batch) from [changefeed].[document]
    where ttl > 0 and datediff_big(millisecond, written_at, @now) / 1000 >= ttl;
end;
go
