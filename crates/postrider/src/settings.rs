//! Reads the `…Config` of a store or sink from TOML.

pub use postrider_settings::{Problem, Problems, from_toml};
