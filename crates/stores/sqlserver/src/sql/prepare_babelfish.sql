-- Lets the released scripts run on Babelfish, and does nothing elsewhere. It runs before each
-- script, and locks only the tables that it alters.
if serverproperty(N'BabelfishVersion') is not null
begin
    -- 0002_relay.sql has a rowversion. The setting ends with the session.
    exec sp_babelfish_configure 'babelfishpg_tsql.escape_hatch_rowversion', 'ignore';
    -- 0003_applications.sql adds these in a loop, in which Babelfish never sees col_length change.
    if object_id(N'[changefeed].[dead_letter]', N'U') is not null
        and col_length(N'[changefeed].[dead_letter]', N'attempt_log') is null
        exec (N'alter table [changefeed].[dead_letter] add attempt_log nvarchar(max) null');
    if object_id(N'[changefeed].[checkpoint]', N'U') is not null
        and col_length(N'[changefeed].[checkpoint]', N'filtered') is null
        exec (N'alter table [changefeed].[checkpoint] add filtered bigint not null default (0)');
end;
