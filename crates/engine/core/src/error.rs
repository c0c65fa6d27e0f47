//! The error type of all stores and sinks, and the six kinds that a caller may branch on.
//!
//! Invariant: a kind says how to react to an error. Two errors that call for the same reaction have
//! the same kind.

use std::borrow::Cow;
use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::notice::BEFORE_REMEDY;
use crate::{Code, Evidence, FailedAttempt, Notice, Step, Timestamp};

/// The result of a call to a store, a source or a sink.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// How a caller should react to an [`Error`].
///
/// The enum is deliberately not `#[non_exhaustive]`: a seventh kind must break every `match`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The same call may succeed later: connection lost, database locked, time-out, 5xx.
    Transient,
    /// The server asks the caller to wait. The relay retries without a limit on attempts.
    Throttled {
        /// The wait that the server asked for, if it gave a time.
        retry_after: Option<Duration>,
    },
    /// The same call can never succeed: too large, refused, unroutable, invalid.
    Permanent,
    /// Another relay has taken over the lease; stop and write nothing more.
    Fenced,
    /// This store or sink lacks the capability.
    Unsupported,
    /// Stored state is damaged or from a newer version; an operator must act.
    Corrupt,
}

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Transient => "transient",
            Self::Throttled { .. } => "throttled",
            Self::Permanent => "permanent",
            Self::Fenced => "fenced",
            Self::Unsupported => "unsupported",
            Self::Corrupt => "corrupt",
        })
    }
}

/// An error of a store, a source or a sink. It has a kind to branch on, a message, and optionally a
/// cause.
///
/// `Display` shows only this error's own message. For its causes, follow [`StdError::source`] or
/// use [`Error::chain`]. No text of an error shows a payload or a secret. Clones share the cause.
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    code: Option<&'static Code>,
    /// The whole message. It ends with the remedy, if there is one.
    context: Cow<'static, str>,
    /// The length of the remedy in bytes, or 0. Storing the remedy as a second string would make
    /// every `Result` larger.
    remedy_length: u32,
    key: Option<Arc<str>>,
    source: Option<Arc<dyn StdError + Send + Sync>>,
    evidence: Option<Arc<Evidence>>,
    is_over_quota: bool,
    may_blame_event: bool,
}

impl Error {
    /// Creates an error without a cause. `context` says what failed, and why.
    pub fn new(kind: ErrorKind, context: impl Into<Cow<'static, str>>) -> Self {
        Self {
            kind,
            code: None,
            context: context.into(),
            remedy_length: 0,
            key: None,
            source: None,
            evidence: None,
            is_over_quota: false,
            may_blame_event: false,
        }
    }

    /// Says what the operator should do. The message then reads "what failed; what to do", and the
    /// doctor shows the two parts separately. A second remedy replaces the first.
    #[must_use]
    pub fn with_remedy(mut self, remedy: impl AsRef<str>) -> Self {
        let remedy = remedy.as_ref();
        if !remedy.is_empty() {
            self.context = [self.problem(), remedy].join(BEFORE_REMEDY).into();
            self.remedy_length = u32::try_from(remedy.len()).unwrap_or(0);
        }
        self
    }

    /// Returns this error's own message, without its remedy and its causes.
    pub fn problem(&self) -> &str {
        let suffix = self.remedy().map_or(0, |remedy| BEFORE_REMEDY.len() + remedy.len());
        &self.context[..self.context.len() - suffix]
    }

    /// Returns the remedy that [`with_remedy`](Self::with_remedy) set on this error. The remedies
    /// of its causes are not considered.
    pub fn remedy(&self) -> Option<&str> {
        let start = self.context.len() - self.remedy_length as usize;
        (self.remedy_length > 0).then(|| &self.context[start..])
    }

    /// Names the setting whose value is wrong, so that the error can point at its line in the
    /// configuration file. A nested setting is named by its path. The message does not change.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<Arc<str>>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Returns the setting that this error blames. If it blames none, returns the setting of the
    /// nearest cause that does.
    pub fn key(&self) -> Option<&str> {
        self.layers().find_map(|layer| layer.key.as_deref())
    }

    /// Adds the cause.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.source = Some(Arc::from(source.into()));
        self
    }

    /// Sets the code that names the cause, for operators and their scripts. `None` keeps the
    /// current code.
    #[must_use]
    pub fn with_code(mut self, code: impl Into<Option<&'static Code>>) -> Self {
        self.code = code.into().or(self.code);
        self
    }

    /// Returns the code of this error, or else of the nearest cause that has a code.
    pub fn code(&self) -> Option<&'static Code> {
        self.layers().find_map(|layer| layer.code)
    }

    /// Returns this error, and then its causes of every type.
    fn causes(&self) -> impl Iterator<Item = &(dyn StdError + 'static)> {
        std::iter::successors(Some(self as &dyn StdError), |layer| (*layer).source())
    }

    fn layers(&self) -> impl Iterator<Item = &Self> {
        self.causes().filter_map(|layer| layer.downcast_ref::<Self>())
    }

    /// Attaches the receiver's answer, which is stored with the dead letter. No text of the error
    /// shows the answer.
    #[must_use]
    pub fn with_evidence(mut self, evidence: Evidence) -> Self {
        self.evidence = Some(Arc::new(evidence));
        self
    }

    /// Returns the receiver's answer that is attached to this error, or else to the nearest cause
    /// that has such an answer.
    pub fn evidence(&self) -> Option<&Evidence> {
        self.layers().find_map(|layer| layer.evidence.as_deref())
    }

    /// Sets whether a `Throttled` error is about a quota that all of the sink's events share,
    /// rather than about this event or its destination.
    #[must_use]
    pub fn over_quota(mut self, is_over_quota: bool) -> Self {
        self.is_over_quota = is_over_quota && matches!(self.kind, ErrorKind::Throttled { .. });
        self
    }

    /// Returns whether the error means that the sink as a whole sends faster than its receiver
    /// allows.
    pub fn is_over_quota(&self) -> bool {
        self.is_over_quota
    }

    /// Sets whether receivers commonly give this retryable error for one bad event, as a web
    /// application does with status 500.
    #[must_use]
    pub fn blaming_event(self, may_blame_event: bool) -> Self {
        Self { may_blame_event, ..self }
    }

    /// Returns whether the event is a likely cause, even if no other event shows that its sink
    /// works.
    pub fn may_blame_event(&self) -> bool {
        self.may_blame_event || !self.is_retryable()
    }

    /// Returns whether a sink has refused to send because its destination would lose or reorder
    /// events. Such an error says nothing about the event, and never counts against it.
    pub fn is_unsafe_destination(&self) -> bool {
        self.code().is_some_and(|code| code.step == Step::Safety)
    }

    /// Describes an attempt that failed with this error at the time `at`: the error's code and the
    /// receiver's answer.
    pub fn to_attempt(&self, at: Timestamp) -> FailedAttempt {
        let code = self.code_id().map(str::to_owned);
        FailedAttempt { at, code, evidence: self.evidence().cloned() }
    }

    /// Returns the id of the [code](Self::code), for a log line or JSON.
    pub fn code_id(&self) -> Option<&'static str> {
        self.code().map(|code| code.id)
    }

    /// Returns a notice with the error's code and its [chain](Self::chain) of messages. The first
    /// remedy in that chain becomes the notice's remedy.
    pub fn to_notice(&self) -> Notice {
        let mut remedy = None;
        let texts = self.causes().map(|layer| match layer.downcast_ref::<Self>() {
            Some(own) if remedy.is_none() => {
                remedy = own.remedy();
                own.problem().to_owned()
            }
            _ => layer.to_string(),
        });
        let problem = Vec::from_iter(texts).join(": ");
        Notice::new(self.code(), problem).with_remedy(remedy.unwrap_or_default())
    }

    /// Shorthand for a [`ErrorKind::Transient`] error.
    pub fn transient(context: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Transient, context)
    }

    /// Shorthand for a [`ErrorKind::Throttled`] error that names no wait.
    pub fn throttled(context: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Throttled { retry_after: None }, context)
    }

    /// Shorthand for a [`ErrorKind::Permanent`] error.
    pub fn permanent(context: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Permanent, context)
    }

    /// Creates a `Permanent` error that reads "key: problem", and blames the setting `key`.
    pub fn for_setting(key: &str, problem: impl fmt::Display) -> Self {
        Self::permanent(format!("{key}: {problem}")).with_key(key)
    }

    /// Shorthand for a [`ErrorKind::Fenced`] error.
    pub fn fenced(context: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Fenced, context)
    }

    /// Shorthand for a [`ErrorKind::Unsupported`] error.
    pub fn unsupported(context: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Unsupported, context)
    }

    /// Shorthand for a [`ErrorKind::Corrupt`] error.
    pub fn corrupt(context: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Corrupt, context)
    }

    /// Returns the kind. Branch on this, never on the text.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether the same call may succeed later: `Transient` or `Throttled`.
    pub fn is_retryable(&self) -> bool {
        use ErrorKind::{Corrupt, Fenced, Permanent, Throttled, Transient, Unsupported};
        match self.kind() {
            Transient | Throttled { .. } => true,
            Permanent | Fenced | Unsupported | Corrupt => false,
        }
    }

    /// Returns the message and all its causes, joined by `: `, for a log line or a dead letter.
    pub fn chain(&self) -> String {
        Vec::from_iter(self.causes().map(ToString::to_string)).join(": ")
    }
}

impl Notice {
    /// Returns an error of this kind with the notice's problem, remedy and code.
    pub fn to_error(&self, kind: ErrorKind) -> Error {
        let error = Error::new(kind, self.problem().to_owned()).with_code(self.code);
        error.with_remedy(self.remedy().unwrap_or_default())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.context)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.chain(), self.kind)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|source| source as &(dyn StdError + 'static))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_survives_a_layer_that_has_none() {
        let inner = Error::transient("no").with_code(crate::codes::NET_LOGIN);
        let outer = Error::transient("renew the lease").with_source(inner);
        assert_eq!(outer.code_id(), Some("net.login"));
        assert_eq!(outer.with_code(crate::codes::SOURCE_OPEN).code_id(), Some("source.open"));
    }

    #[test]
    fn the_remedy_and_the_key_do_not_depend_on_the_words() {
        let error = Error::permanent("a; b is wrong").with_remedy("old").with_remedy("set c; é");
        assert_eq!(error.to_string(), "a; b is wrong; set c; é");
        assert_eq!((error.problem(), error.remedy()), ("a; b is wrong", Some("set c; é")));
        let outer = Error::permanent("open; now").with_source(error.with_key("url"));
        assert_eq!((outer.key(), outer.remedy()), (Some("url"), None));
    }

    #[test]
    fn a_notice_takes_the_first_remedy_of_the_chain() {
        let inner = Error::permanent("a; b is full").with_remedy("make room").with_source("code 7");
        let notice = Error::permanent("open").with_source(inner).to_notice();
        assert_eq!(notice.problem(), "open: a; b is full: code 7");
        assert_eq!(notice.remedy(), Some("make room"));
        assert_eq!(notice.to_error(ErrorKind::Permanent).to_notice(), notice);
    }

    #[test]
    fn display_shows_its_own_layer_and_chain_shows_all() {
        let inner = Error::transient("connection reset");
        let outer = Error::permanent("read page of partition 3").with_source(inner);
        assert_eq!(outer.to_string(), "read page of partition 3");
        assert_eq!(outer.chain(), "read page of partition 3: connection reset");
        assert_eq!(outer.kind(), ErrorKind::Permanent);
    }

    #[test]
    fn evidence_survives_a_layer_and_appears_in_no_text() {
        let inner = Error::permanent("refused").with_evidence(Evidence::new(422, "s3cret"));
        let outer = Error::permanent("publish").with_source(inner);
        let attempt = outer.to_attempt(Timestamp::default());
        assert_eq!(attempt.evidence.as_ref().map(Evidence::answer), Some("s3cret"));
        assert!(!format!("{outer} {outer:?} {} {attempt:?}", outer.chain()).contains("s3cret"));
    }
}
