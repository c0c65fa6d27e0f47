//! Maps AWS's responses to error kinds.
//!
//! Invariant: an error is permanent only if the event itself is known to be at fault. `SenderFault`
//! does not show that, because AWS also sets it for throttling and missing rights. AWS's own
//! description can quote the message, so it is kept as evidence and never becomes part of an
//! error's text.

use std::error::Error as StdError;
use std::time::Duration;

use aws_sdk_sqs::error::{ProvideErrorMetadata, SdkError};
use postrider_core::{Error, ErrorKind, Evidence, Unroutable};
use postrider_transport::{find_code, find_trust_error, list_causes};

use crate::codes;
use crate::encode::is_name;
use crate::target::Service;

/// The longest error code that a message shows. AWS's longest code has 51 bytes.
const MAX_CODE_BYTES: usize = 64;
/// The header with the session token, which is a secret. A response about a wrong signature repeats
/// the request's headers, so its text is cut off at this name.
const TOKEN_HEADER: &str = "x-amz-security-token";

/// Why a request, or one message of a batch, failed.
pub(crate) enum Failure {
    /// No response came, or the response lacks the result.
    Unanswered(Error),
    Refused(Box<Refusal>),
}

pub(crate) struct Refusal {
    cause: Cause,
    status: u16,
    code: String,
    retry_after: Option<Duration>,
    description: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    Throttling,
    Credentials,
    Rights,
    Encryption,
    Missing,
    Size,
    /// The message is invalid.
    Content,
    /// Something in the request is invalid: a message, or else the destination.
    Request,
    Unknown,
}

fn classify(status: u16, code: &str, description: &str) -> Cause {
    let code = code.trim_start_matches("AWS.SimpleQueueService.").trim_end_matches("Exception");
    match code {
        _ if code.contains("Throttl") => Cause::Throttling,
        _ if code.starts_with("KMS") || code.starts_with("Kms") => Cause::Encryption,
        "OverLimit" | "RequestLimitExceeded" => Cause::Throttling,
        "ExpiredToken"
        | "IncompleteSignature"
        | "InvalidAccessKeyId"
        | "InvalidClientTokenId"
        | "InvalidSecurity"
        | "InvalidSignature"
        | "MissingAuthenticationToken"
        | "RequestExpired"
        | "SignatureDoesNotMatch"
        | "UnrecognizedClient" => Cause::Credentials,
        "AccessDenied" | "AuthorizationError" | "NotAuthorized" | "OptInRequired" => Cause::Rights,
        "NonExistentQueue" | "NotFound" | "QueueDoesNotExist" => Cause::Missing,
        "BatchRequestTooLong" => Cause::Size,
        "InvalidMessageContents" => Cause::Content,
        "InvalidParameter" | "InvalidParameterValue" | "ParameterValueInvalid" | "Validation" => {
            // AWS has no error code for a single message that is too large, so match its
            // description.
            let sizes = ["must be shorter than", "Message too long"];
            match status {
                _ if sizes.iter().any(|phrase| description.contains(phrase)) => Cause::Size,
                200 => Cause::Content,
                _ => Cause::Request,
            }
        }
        _ if status == 413 => Cause::Size,
        _ if status == 429 => Cause::Throttling,
        _ => Cause::Unknown,
    }
}

impl Failure {
    /// Returns the failure of one message of a batch, which AWS reports in a successful response.
    pub(crate) fn from_entry(code: String, message: Option<String>) -> Self {
        let description = format!("{code}: {}", message.unwrap_or_default());
        Self::from_answer(200, code, None, description)
    }

    pub(crate) fn from_incomplete_answer() -> Self {
        Self::Unanswered(
            Error::transient("the answer lacks the result").with_remedy("check the address"),
        )
    }

    fn from_answer(
        status: u16,
        code: String,
        retry_after: Option<Duration>,
        mut description: String,
    ) -> Self {
        let token_at = description.to_ascii_lowercase().find(TOKEN_HEADER);
        description.truncate(token_at.unwrap_or(description.len()));
        let cause = classify(status, &code, &description);
        Self::Refused(Box::new(Refusal { cause, status, code, retry_after, description }))
    }

    pub(crate) fn cause(&self) -> Cause {
        match self {
            Self::Unanswered(_) => Cause::Unknown,
            Self::Refused(refusal) => refusal.cause,
        }
    }

    /// Returns whether the service lacks the action, as an emulator may.
    pub(crate) fn is_unknown_action(&self) -> bool {
        let Self::Refused(refusal) = self else { return false };
        let code = refusal.code.trim_end_matches("Exception");
        refusal.status == 501 || ["InvalidAction", "UnknownOperation"].contains(&code)
    }

    /// Returns the error for the destination with this URL or ARN.
    pub(crate) fn into_error(self, service: &Service, to: &str, unroutable: Unroutable) -> Error {
        use ErrorKind::{Permanent, Throttled, Transient};
        let name = to.rsplit(['/', ':']).next().unwrap_or(to);
        let subject = format!("{} {} {name}", service.name, service.noun);
        let Refusal { cause, status, code, retry_after, description } = match self {
            Self::Unanswered(cause) => return Error::transient(subject).with_source(cause),
            Self::Refused(refusal) => *refusal,
        };
        let wait = Throttled { retry_after };
        let (kind, own_code, meaning) = match cause {
            Cause::Throttling => (wait, Some(codes::AWS_THROTTLED), "requests are throttled"),
            Cause::Credentials => {
                (Transient, Some(codes::AWS_CREDENTIALS), "the credentials are refused")
            }
            Cause::Rights => (wait, Some(codes::SINK_RIGHTS), "permission is denied"),
            Cause::Encryption => (wait, Some(codes::AWS_ENCRYPTION), "its KMS key cannot be used"),
            Cause::Missing => {
                (unroutable.to_error("").kind(), Some(codes::SINK_DESTINATION), "it does not exist")
            }
            Cause::Size => (Permanent, Some(codes::AWS_SIZE), "the message is too large"),
            Cause::Content => (Permanent, Some(codes::AWS_REFUSED), "the message is refused"),
            Cause::Request => (Transient, Some(codes::AWS_REFUSED), "the request is refused"),
            Cause::Unknown => (Transient, None, "the answer is no confirmation"),
        };
        let is_code = code.len() <= MAX_CODE_BYTES && code.split('.').all(is_name);
        let detail = match status {
            _ if !is_code => status.to_string(),
            200 => code,
            _ => format!("{status} {code}"),
        };
        Error::new(kind, format!("{subject}: {meaning} ({detail})"))
            .with_code(own_code)
            .with_evidence(Evidence::new(detail, description))
    }
}

impl<E: ProvideErrorMetadata + StdError + 'static> From<SdkError<E>> for Failure {
    fn from(error: SdkError<E>) -> Self {
        let Some(response) = error.raw_response() else {
            if let Some(untrusted) = find_trust_error("connect", "ca_file", &error) {
                return Self::Unanswered(untrusted);
            }
            let mut layers = list_causes(&error).filter_map(|layer| layer.downcast_ref());
            let late = layers.any(reqwest::Error::is_timeout).then_some(codes::NET_CONNECT);
            // Use the innermost cause. The layers above it only say that a request failed.
            let cause = list_causes(&error).last().map(ToString::to_string).unwrap_or_default();
            return Self::Unanswered(Error::transient(cause).with_code(find_code(&error).or(late)));
        };
        let seconds = response.headers().get("retry-after").and_then(|text| text.parse().ok());
        Self::from_answer(
            response.status().as_u16(),
            error.code().unwrap_or_default().to_owned(),
            seconds.map(Duration::from_secs),
            String::from_utf8_lossy(response.body().bytes().unwrap_or_default()).into_owned(),
        )
    }
}
