//! The parts of an event, and the types of options and errors.

#[doc(inline)]
pub use postrider_core::{
    Code, ContentType, ErrorKind, EventType, Headers, Key, NewEventBuilder, OnDuplicate, Timestamp,
    Topic, TraceContext,
};
