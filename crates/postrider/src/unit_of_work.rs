//! The types that the methods of [`UnitOfWork`](crate::UnitOfWork) and its companions take and
//! return.

pub use postrider_unit_of_work::{
    BoxError, Changes, Committed, EntityPage, HandlerFuture, PendingEvent, ToJson,
};
