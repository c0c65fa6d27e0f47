-- The following files replace procedures and functions in one transaction. So a concurrent caller
-- never finds one missing, and an error leaves the old ones in place.

begin transaction;
go
