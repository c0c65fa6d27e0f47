//! The relay's store, documents, the outbox and the inbox in Microsoft SQL Server and Azure SQL.

#[cfg(feature = "sqlserver-entra")]
pub use postrider_store_sqlserver::entra_tokens;
pub use postrider_store_sqlserver::{
    AccessTokens, Auth, Outbox, SchemaOnOpen, SqlServerClient, SqlServerConfig, SqlServerInbox,
    SqlServerStore, TableConfig, TlsConfig, sqlserver_error, tiberius,
};
