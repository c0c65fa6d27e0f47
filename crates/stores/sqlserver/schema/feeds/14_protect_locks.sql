-- Reserves the application locks of a new installation, so that other database users cannot take
-- them and block writers.

-- protect_locks is safe only while nobody holds one of Postrider's locks, which is certain if no
-- feed exists yet. If the installing account may not create users, the installation continues with
-- a warning.
if serverproperty(N'BabelfishVersion') is null and @@trancount = 0
    and not exists (select 1 from [changefeed].[feed])
begin
    begin try
        exec [changefeed].[protect_locks];
    end try
    begin catch
        print N'changefeed: any user can take the locks; run protect_locks as the database owner. '
            + error_message();
    end catch;
end;
go
