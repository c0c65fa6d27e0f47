//! The adapters for drivers and pools. Not public API.
//!
//! An adapter for a whole family of types has its own `Driver`, because Rust cannot know that two
//! families have no type in common.

#[cfg(feature = "deadpool")]
pub mod deadpool;
#[cfg(feature = "diesel")]
pub mod diesel;
#[cfg(feature = "diesel-async")]
mod diesel_async;
#[cfg(feature = "r2d2")]
mod r2d2;
#[cfg(feature = "rusqlite")]
mod rusqlite;
#[cfg(feature = "sea-orm")]
mod sea_orm;
#[cfg(any(feature = "sqlx", feature = "sqlx-0-8"))]
pub mod sqlx;
#[cfg(feature = "tokio-postgres")]
pub mod tokio_postgres;
