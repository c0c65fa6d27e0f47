-- Begins the transaction in which the application's code runs. That code might ignore an error that
-- has rolled the transaction back. IMPLICIT_TRANSACTIONS then keeps its later statements from
-- autocommitting. BEGIN runs twice, so that commit.sql can tell this transaction (@@TRANCOUNT = 2)
-- from such an implicit one.
begin transaction;
begin transaction;
set implicit_transactions on;
