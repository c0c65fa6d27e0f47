-- An error rolls this transaction back, but the caller may ignore it and go on. Later statements
-- then begin an implicit transaction instead of committing. commit.sql knows ours by its depth.
begin transaction;
begin transaction;
set implicit_transactions on;
