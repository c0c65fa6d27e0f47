//! Entities that raise domain events, saved together with them in one commit.
//!
//! Invariant: a commit saves every document and event of a unit of work, or nothing. What was not
//! saved stays in the unit of work with the same event ids.

extern crate self as postrider_unit_of_work;

mod changes;
mod domain_event;
mod entity;
mod envelope;
mod error;
mod repository;
mod unit_of_work;

pub use changes::{Changes, Removal};
pub use domain_event::{DomainEvent, EVENT_VERSION, EventOf, ToJson};
pub use entity::{Entity, PendingEvent, PendingEvents};
pub use envelope::Envelope;
pub use error::{BoxError, CommitError};
pub use repository::{EntityPage, EntityRead, Repository};
pub use unit_of_work::{Committed, HandlerFuture, UnitOfWork};
