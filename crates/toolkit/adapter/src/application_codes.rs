//! The error codes of applications, under the names that this crate has released.

use postrider_core::{Code, application_codes};

/// The codes that only an application's own calls return, such as an append or an inbox call.
pub(crate) const APPLICATIONS: &[&Code] = application_codes::APPLICATIONS;

// `cargo semver-checks` would take a re-export from another crate for a removal.
macro_rules! repeat {
    ($($name:ident)*) => {$(
        /// One of the codes in [`APPLICATIONS`].
        pub const $name: &Code = application_codes::$name;
    )*};
}

repeat! {
    APPEND_INVALID APPEND_DUPLICATE APPEND_LOCKED APPEND_TRANSACTION INBOX_INVALID INBOX_LOCKED
    INBOX_TRANSACTION MESSAGE_INVALID READER_REFUSED READER_GONE RESET_REFUSED WEBHOOK_SIGNATURE
}
