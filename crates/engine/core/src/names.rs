//! Validated names: topic, event type, content type, consumer, group, relay.
//!
//! Invariant: a name is never empty, is never longer than `MAX_NAME_BYTES`, and has no control
//! characters, so that it fits into the headers of any broker or protocol.

use std::fmt;
use std::sync::Arc;

use crate::limits::MAX_NAME_BYTES;
use crate::{Error, Result};

/// Checks that a text is not empty, not too long, and has no control characters. `what` names the
/// text in the error.
pub(crate) fn check_text(what: &'static str, text: &str, max_bytes: usize) -> Result<()> {
    if text.is_empty() {
        return Err(Error::permanent(format!("{what} is empty; it needs at least one character")));
    }
    if text.len() > max_bytes {
        return Err(Error::permanent(format!(
            "{what} has {} bytes; at most {max_bytes} are allowed",
            text.len()
        )));
    }
    // Without an early exit, the compiler checks many bytes at once.
    let is_plain = text.bytes().fold(true, |all, byte| all & (0x20..0x7f).contains(&byte));
    if !is_plain && let Some(at) = text.chars().position(char::is_control) {
        let problem = format!("{what} has a control character at position {}", at + 1);
        return Err(Error::permanent(problem).with_remedy("remove it"));
    }
    Ok(())
}

/// Implements the conversions from and to text for a type that has `new` and `as_str`. Every
/// conversion from text calls `new`, so that no value escapes its check.
macro_rules! text_traits {
    ($type:ident) => {
        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl AsRef<str> for $type {
            fn as_ref(&self) -> &str {
                self.as_str()
            }
        }

        impl std::str::FromStr for $type {
            type Err = $crate::Error;

            fn from_str(text: &str) -> Result<Self> {
                Self::new(text)
            }
        }

        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_str(self.as_str())
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Self::new(String::deserialize(from)?).map_err(serde::de::Error::custom)
            }
        }
    };
}
pub(crate) use text_traits;

macro_rules! name {
    ($(#[$doc:meta])* $type:ident, $what:literal) => {
        name!($(#[$doc])* $type, $what, MAX_NAME_BYTES);
    };
    ($(#[$doc:meta])* $type:ident, $what:literal, $max_bytes:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub struct $type(Arc<str>);

        impl $type {
            /// Checks the text: it must not be empty or have a control character. It may have
            #[doc = concat!("at most [`", stringify!($max_bytes), "`].")]
            ///
            /// # Errors
            /// [`ErrorKind::Permanent`](crate::ErrorKind::Permanent), naming the field and the
            /// rule.
            pub fn new(text: impl Into<Arc<str>>) -> Result<Self> {
                let text = text.into();
                check_text($what, &text, $max_bytes)?;
                Ok(Self(text))
            }

            /// Returns the text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        text_traits!($type);

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }
    };
}
pub(crate) use name;

name!(
    /// Where an event goes: a broker's topic, queue, subject or stream. A sink's templates may
    /// derive the broker's name from it.
    Topic,
    "topic"
);
name!(
    /// The type of an event, which says what happened, for example `OrderPlaced`.
    EventType,
    "event type"
);
name!(
    /// The payload's media type, for example `application/json`.
    ContentType,
    "content type"
);
name!(
    /// The name of a sink or subscription. Each consumer has its own checkpoints.
    ConsumerName,
    "consumer name"
);
name!(
    /// The name of a group: the relays, or the instances of a subscription, that share partitions
    /// between them.
    GroupName,
    "group name"
);
name!(
    /// The id of one running relay process. It must be unique for each start.
    RelayId,
    "relay id"
);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Key, PartitionId};

    #[test]
    fn parsing_and_deserialising_check_the_text() {
        let key: Key = "order-42".parse().expect("valid");
        assert_eq!(key.as_ref(), "order-42");
        let json = serde_json::to_string(&key).expect("a text");
        assert_eq!(json, r#""order-42""#);
        assert_eq!(serde_json::from_str::<Key>(&json).expect("valid"), key);
        assert!("".parse::<Topic>().is_err());
        assert!(serde_json::from_str::<PartitionId>(r#""a\nb""#).is_err());
    }

    #[test]
    fn a_bad_name_is_refused_with_its_place_and_the_rule() {
        assert_eq!(
            Topic::new("").map_err(|e| e.to_string()),
            Err("topic is empty; it needs at least one character".into())
        );
        let long = "x".repeat(256);
        assert_eq!(
            EventType::new(long).map_err(|e| e.to_string()),
            Err("event type has 256 bytes; at most 255 are allowed".into())
        );
        assert_eq!(
            ConsumerName::new("a\nb").map_err(|e| e.to_string()),
            Err("consumer name has a control character at position 2; remove it".into())
        );
    }
}
