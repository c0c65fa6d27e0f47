-- Moves several checkpoints of consumer @P3 forward, and returns their partitions. @P4 lists the
-- moves as JSON, and @P5 their positions, 16 bytes each. A move needs its own lease of group @P1
-- and holder @P2, which [fence] checks and keeps locked until the commit.
--
-- Each move commits alone. A transaction that held two leases could deadlock with their renewal.
-- A lost lease ends the batch with an error, and the caller then repeats each move by itself.
set nocount on;
declare @now datetime2(3) = sysutcdatetime();
declare @moves table (
    place int not null primary key,
    [partition] nvarchar(32) collate Latin1_General_BIN2 not null,
    epoch bigint not null,
    published bigint not null,
    filtered bigint not null);
declare @moved table ([partition] nvarchar(32) collate Latin1_General_BIN2 not null);
declare @place int = 0, @partition nvarchar(32), @epoch bigint, @published bigint, @filtered bigint,
    @position binary(16), @moved_count int;
insert into @moves (place, [partition], epoch, published, filtered)
select place, [partition], epoch, published, filtered
from openjson(@P4) with (
    place int '$.place',
    [partition] nvarchar(32) '$.partition',
    epoch bigint '$.epoch',
    published bigint '$.published',
    filtered bigint '$.filtered');
while exists (select 1 from @moves where place = @place)
begin
    select @partition = [partition], @epoch = epoch, @published = published, @filtered = filtered
    from @moves where place = @place;
    set @position = convert(binary(16), substring(@P5, @place * 16 + 1, 16));
    begin transaction;
    exec [changefeed].[fence] @P1, @partition, @P2, @epoch;
    update [changefeed].[checkpoint]
    set published = published + @published, filtered = filtered + @filtered,
        [position] = @position, lease_group = @P1, updated_at = @now
    where consumer = @P3 and [partition] = @partition and [position] < @position;
    set @moved_count = @@rowcount;
    commit transaction;
    if @moved_count > 0
        insert into @moved ([partition]) values (@partition);
    set @place = @place + 1;
end;
select [partition] from @moved;
