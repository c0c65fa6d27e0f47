-- Lets only one program at a time install or upgrade the schema. The session owns the lock, because
-- an installation has several transactions. Closing the connection releases it.
declare @granted int;
exec @granted = sp_getapplock @Resource = N'[changefeed]/init', @LockMode = 'Exclusive',
    @LockOwner = 'Session';
if @granted < 0
    throw 77103, N'changefeed: another program is creating the tables; try again', 1;
