-- Commits the transaction in which the preceding files replaced procedures and functions.

commit transaction;
go
