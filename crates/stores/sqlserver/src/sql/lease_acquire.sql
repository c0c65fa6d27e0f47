-- Tries to acquire the lease of group @P1 on partition @P2, for relay @P3 and for @P4 ms. The epoch
-- is null if another relay holds it. The lease's row is locked only during the call.
declare @epoch bigint, @holder nvarchar(255), @remaining bigint;
exec [changefeed].[acquire_lease] @P1, @P2, @P3, @P4, @epoch output, @holder output,
    @remaining output;
select @epoch as epoch, @holder as holder, @remaining as remaining_ms;
