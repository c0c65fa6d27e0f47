-- The files of this folder install the built-in outbox, the relay's state, documents and the inbox.
-- Run them in order on one connection, after those of schema/feeds. Running them again keeps all
-- data. A new outbox then needs one call of create_partitions.
--
-- The built-in outbox is a feed named 'outbox', whose rows hold whole events instead of the keys of
-- a user's table. Its shards are called partitions. All stored times are in UTC.

-- Client tools differ in their defaults for these options, and a procedure keeps the ANSI_NULLS and
-- QUOTED_IDENTIFIER settings under which it was created.
set ansi_nulls on;
set quoted_identifier on;
set xact_abort on;
set rowcount 0;
go

-- Babelfish rejects the rowversion column of the table [document] unless the session has this
-- setting.
if serverproperty(N'BabelfishVersion') is not null
    exec sp_babelfish_configure 'babelfishpg_tsql.escape_hatch_rowversion', 'ignore';
go
