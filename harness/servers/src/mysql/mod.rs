//! MySQL and MariaDB: private servers and their replicas, and fresh databases on shared ones.
//!
//! A test that only needs a database asks [`shared()`]. One that stops, breaks or configures a
//! server starts its own by [`Options`].

mod database;
mod options;
mod replica;
mod server;
mod session;
mod shared;
mod template;
mod version;

pub use database::Database;
pub use options::Options;
pub use server::Server;
pub use session::Session;
pub use shared::{SharedServers, shared};
pub use version::{Version, is_stand_in, locate_mariadb_11};
