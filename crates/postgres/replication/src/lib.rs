//! A client for PostgreSQL's logical replication protocol and its `pgoutput` plugin, for PostgreSQL
//! 14 and newer.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead. What earlier
//! releases offered here keeps working, but new hidden items may change in any release.
//!
//! Invariant: no bytes from a server cause a panic, and no message takes more than 64 MiB.
//!
//! ```no_run
//! use postrider_postgres_replication::pgoutput::{Message, decode};
//! use postrider_postgres_replication::{Frame, Hosts, Result, SlotKind, Walsender};
//!
//! # async fn follow() -> Result<()> {
//! let hosts = Hosts::from_url("postgres://postgres@localhost/shop")?;
//! let mut walsender = Walsender::connect(&hosts).await?;
//! let mut done = walsender.create_slot("tail", SlotKind::Temporary).await?.consistent;
//! let options = [("proto_version", "1".into()), ("publication_names", "orders".into())];
//! walsender.start("tail", done, &options).await?;
//! loop {
//!     match walsender.next().await? {
//!         Frame::Data { payload, .. } => match decode(payload, false)? {
//!             Message::Insert { new, .. } => println!("{} columns", new.column_count()),
//!             Message::Commit { end, .. } => done = end,
//!             _ => {}
//!         },
//!         Frame::Keepalive { .. } => walsender.status(done, false).await?,
//!         Frame::End => return walsender.finish(done).await,
//!     }
//! }
//! # }
//! ```

mod error;
mod frames;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod login;
mod lsn;
pub mod pgoutput;
mod trim;
mod tuple;
mod wire;

pub use frames::Frame;
pub use lsn::Lsn;
pub use postrider_core::{Error, ErrorKind, Result};
pub use postrider_postgres_connect::error::code_of;
pub use postrider_postgres_connect::{Hosts, TlsConfig};
pub use trim::VALUE_HEAD_BYTES;
pub use tuple::{Tuple, Value, Values};
pub use wire::{SlotKind, SlotSnapshot, System, Walsender};
