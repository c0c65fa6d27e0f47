-- Moves the checkpoint of consumer @P5 forward to position @P6, and adds @P7 published and @P8
-- filtered events to its counts. A retry with the same position adds nothing. @P1 to @P4 identify
-- the caller's lease, which [fence] checks and keeps locked until the commit.
set nocount on;
declare @now datetime2(3) = sysutcdatetime();
declare @position binary(16) = convert(binary(16), @P6);
declare @moved int;
begin transaction;
exec [changefeed].[fence] @P1, @P2, @P3, @P4;
update [changefeed].[checkpoint]
set published = published + case when [position] = @position then 0 else @P7 end,
    filtered = filtered + case when [position] = @position then 0 else @P8 end,
    [position] = @position, lease_group = @P1, updated_at = @now
where consumer = @P5 and [partition] = @P2 and ([position] is null or [position] <= @position);
set @moved = @@rowcount;
if @moved = 0
begin
    insert into [changefeed].[checkpoint]
        (consumer, [partition], [position], published, dropped, ended, lease_group, updated_at,
        filtered)
    select @P5, @P2, @position, @P7, 0, 0, @P1, @now, @P8
    where not exists (
        select 1 from [changefeed].[checkpoint] where consumer = @P5 and [partition] = @P2);
    set @moved = @@rowcount;
end;
commit transaction;
select @moved as moved;
