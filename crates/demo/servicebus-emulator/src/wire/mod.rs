//! Bytes and frames of AMQP 1.0.
//!
//! Invariant: no input causes a panic, and memory is bounded by the input's size and the limits in
//! these modules.

pub(crate) mod frame;
pub(crate) mod scan;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use scan::Malformed;

/// Decodes one value that fills `bytes`.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    if scan::value_len(bytes)? != bytes.len() {
        return Err(Malformed("there is more than one value"));
    }
    serde_amqp::from_slice(bytes).map_err(|_| Malformed("a value has an unexpected type"))
}

/// Encodes one value.
pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, Malformed> {
    serde_amqp::to_vec(value).map_err(|_| Malformed("a value can't be encoded"))
}
