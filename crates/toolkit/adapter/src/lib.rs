//! What a store or sink says about itself, so that a configuration file can name it.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead.
//!
//! An adapter has a unit struct in its `kind` module. That struct implements [`Declare`], and
//! [`SourceAdapter`] or [`SinkAdapter`]. A row in [`Kinds`] gives the adapter its name.

mod checklist;
mod endpoint;
mod files;
mod fleet;
pub mod fleet_codes;
mod kind;
mod log;
mod member_rows;
mod migration;
mod named;
mod opened;
mod platform;
mod preview;
mod probe;
mod profile;
mod shared_parts;
mod sink;
mod source;
mod table;
mod tables;
pub mod text;

pub use checklist::*;
pub use endpoint::*;
pub use files::*;
pub use fleet::*;
pub use kind::*;
pub use log::*;
pub use member_rows::*;
pub use migration::*;
pub use opened::*;
pub use preview::*;
pub use probe::*;
pub use profile::*;
pub use shared_parts::*;
pub use sink::*;
pub use source::*;
pub use table::*;
pub use tables::*;
