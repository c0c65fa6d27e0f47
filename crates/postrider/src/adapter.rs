//! What you need to write a [`Sink`], or to wrap a [`DocumentStore`](crate::DocumentStore).
//!
//! [`Feed`], [`Source`] and [`RelayStore`] are what a store gives to a relay. Pass them on, but do
//! not implement them: any release may add a method.
//!
//! Invariant: a struct that an adapter fills in is exhaustive, so that no new field goes unnoticed.

pub use postrider_core::{
    BatchLimit, Capabilities, Chain, Document, DocumentBatch, DocumentOperation, DocumentPage,
    DocumentRead, Entry, Evidence, Feed, Outcome, PageRequest, Publish, RelayStore, SavedDocument,
    Sink, Source,
};
