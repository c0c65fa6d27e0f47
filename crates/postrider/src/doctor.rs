//! The checks of `postrider doctor`.

pub use postrider_adapter::{Checklist, Finding, Outcome};
pub use postrider_doctor::{Scope, examine};
