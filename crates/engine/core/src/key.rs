//! The key: events that share it keep their order.
//!
//! Invariant: a key is 1 to `MAX_KEY_BYTES` bytes of UTF-8 without control characters.

use std::fmt;
use std::sync::Arc;

use crate::Result;
use crate::limits::MAX_KEY_BYTES;
use crate::names::{check_text, name, text_traits};

name!(
    /// Events with the same key are delivered in the order in which they were committed.
    Key,
    "key",
    MAX_KEY_BYTES
);
