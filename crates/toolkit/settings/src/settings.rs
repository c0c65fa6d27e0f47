//! The traits of a settings struct: `Settings` is derived, and a sink implements `SinkSettings`.
//!
//! Invariant: no method of these traits connects to anything.

use std::sync::Arc;

use postrider_core::{Clock, Result, RetryPolicy, Sink};

use crate::{Key, Section};

/// A struct whose fields are the keys of one section of `postrider.toml`. Derive it.
///
/// The field's name is the key, and its type says how the value is written. The first paragraph of
/// its doc comment is the text in the JSON Schema and in the reference. A public struct
/// also gets `new`, which takes the required fields, and a builder method for each field.
///
/// | `#[setting(..)]` | meaning |
/// |---|---|
/// | `required` | the key must be given |
/// | `default = "5s"` | the default; otherwise `None`, empty, `false` or the first choice |
/// | `range = SECOND..=DAY` | the bounds of a number, time or size, in [`units`](crate::units) |
/// | `shape = Size` | a [`Shape`](crate::Shape) other than that of the type |
/// | `comma_separated` | `"a, b"` and `["a", "b"]` mean the same |
/// | `key = "url"` | a key other than the field's name |
/// | `templates` | the values of this table are templates over an event |
/// | `flatten` | the field is a struct whose keys belong to the same section |
/// | `skip` | the field is for Rust callers only |
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use postrider_settings::{Settings, units::TIMEOUTS};
///
/// /// Sends each event to a printer.
/// #[derive(Settings)]
/// pub struct PrinterConfig {
///     /// The printer's host.
///     #[setting(required)]
///     pub host: String,
///     /// How long to wait for one page.
///     #[setting(default = "5s", range = TIMEOUTS)]
///     pub timeout: Duration,
/// }
///
/// let config = PrinterConfig::new("office");
/// assert_eq!(config.timeout, Duration::from_secs(5));
/// assert!(config.timeout(Duration::ZERO).check_ranges().is_err());
/// ```
pub trait Settings: Sized {
    /// The first paragraph of the struct's doc comment.
    const DOC: &'static str;

    /// Returns the declaration of each setting, in the order of the fields.
    fn keys() -> Vec<&'static Key>;

    /// Builds the struct. A setting without a value in the section gets its default, or stays
    /// empty.
    fn read(section: &Section) -> Self;

    /// Checks every field against its `range`.
    ///
    /// # Errors
    /// `Permanent` if a field is out of range. The message starts with the setting's name.
    fn check_ranges(&self) -> Result<()>;
}

/// What the binary gives a sink besides its own settings.
pub struct SinkContext {
    /// The relay's clock.
    pub clock: Arc<dyn Clock>,
    /// How the relay retries this sink's events.
    pub retry: RetryPolicy,
}

/// The settings of one kind of `[[sink]]`.
///
/// An error of these methods should name the wrong setting with `Error::with_key`. The binary then
/// reports the error at that setting's line. A setting named `timeout` is checked against the
/// relay's `publish_timeout`.
pub trait SinkSettings: Settings {
    /// Builds the sink without connecting.
    ///
    /// # Errors
    /// `Permanent` if the settings can't work.
    fn build(self, context: SinkContext) -> Result<Arc<dyn Sink>>;

    /// Checks that this sink can run beside another one of the same kind.
    ///
    /// # Errors
    /// `Permanent` if one of the two sinks would block the other or lose events.
    fn check_beside(&self, _other: &Self, _other_name: &str) -> Result<()> {
        Ok(())
    }

    /// Checks that this kind of sink can serve a source with `count` partitions.
    ///
    /// # Errors
    /// `Permanent` if there are too many partitions.
    fn check_partitions(_count: u64) -> Result<()> {
        Ok(())
    }
}
