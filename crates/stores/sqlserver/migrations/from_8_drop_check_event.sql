-- Drops an internal procedure of schema versions 2 to 8, whose work prepare_event now does.

drop procedure if exists [changefeed].[check_event];
go
