//! The settings that make a message look as an existing consumer expects it.
//!
//! Invariant: with their defaults, these settings change no message.

use std::collections::BTreeMap;

use postrider_core::Secret;
use postrider_settings::{Settings, choices};

/// Whether a sink may rewrite an event's topic, its type and the names of its headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Names {
    /// Unusual characters are percent-encoded, and some headers get a prefix.
    Escaped,
    /// A name is sent unchanged, unless the broker forbids it or the sink writes it itself.
    AsGiven,
}

choices!(Names { Escaped = "escaped", AsGiven = "as-given" });

/// The headers, names and body that a sink's consumers expect.
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct MessageConfig {
    /// Further headers, as templates: `{ id = "{id}", tenant = "{header.tenant}" }`.
    #[setting(templates)]
    pub headers: BTreeMap<String, Secret>,
    /// With `as-given`, topics, types and the names of headers are sent unchanged wherever the
    /// broker allows it. By default they are `escaped`, with one warning.
    pub names: Option<Names>,
    /// A template of a JSON body around the payload: `'{{"id":"{id}","data":{payload}}}'`.
    pub body: Option<String>,
}
