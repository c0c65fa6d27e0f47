//! Settings that are declared once: for Rust callers, for `postrider.toml`, for its JSON Schema and
//! for its reference page.
//!
//! **This crate is internal.** Depend on `postrider` or `postrider-app` instead.
//!
//! Invariant: a setting has the same default and the same range in Rust and in the file.

// The code that `#[derive(Settings)]` generates refers to `::postrider_settings`, so that name must
// also work inside this crate.
extern crate self as postrider_settings;

mod entra;
mod key;
mod problem;
#[cfg(feature = "toml")]
mod quoting;
#[cfg(feature = "toml")]
mod reader;
#[cfg(feature = "toml")]
mod references;
mod section;
mod setting;
mod settings;
mod text_file;
pub mod units;
mod value_file;
#[cfg(feature = "toml")]
mod variables;
mod words;

pub use entra::EntraConfig;
pub use key::{Key, Shape, TableKeys, Value};
pub use postrider_settings_derive::Settings;
pub use problem::{ENVIRONMENT, Place, Problem, Problems, advise, ask_if_meant, nearest, suggest};
#[cfg(feature = "toml")]
pub use reader::{Reader, describe_type, from_toml};
#[cfg(feature = "toml")]
pub use references::{Lookup, has_reference, resolve as resolve_reference};
pub use section::Section;
pub use setting::Setting;
pub use settings::{Settings, SinkContext, SinkSettings};
pub use text_file::{decode_text, read_pem_file, read_text_file};
pub use value_file::{read_value_file, reload_secret};
pub use words::{find_choice, parse_switch};
