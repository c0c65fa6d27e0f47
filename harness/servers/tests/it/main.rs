//! Real servers start, obey, and leave nothing behind.

mod mysql;
mod postgres;
#[cfg(feature = "proxy")]
mod proxy;
