//! The relay's store, documents, the outbox and the inbox in Azure Cosmos DB.
//!
//! # The cloud's metadata address
//!
//! Microsoft's SDK asks `169.254.169.254` for the virtual machine's id, once in each process and
//! with any kind of login. It needs the id only for diagnostics, and waits up to 5 s for it. To
//! turn that off, start your program with the environment variable `COSMOS_DISABLE_IMDS=1`, or on
//! Unix call [`restart_without_imds`] first in `main`. A managed identity still gets its tokens.

pub use postrider_store_cosmos::{
    Auth, CosmosConfig, CosmosInbox, CosmosStore, CosmosTransaction, Numbering, Outbox,
    azure_data_cosmos, cosmos_error, create_containers, restart_without_imds,
};
