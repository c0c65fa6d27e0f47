//! The ways in which a peer misbehaves.
//!
//! Invariant: a script sends the same bytes in every run.

use std::hash::{DefaultHasher, Hasher};

use super::script::Script;

/// The depths of nested values. The second fits into a small frame, so that a client needs a limit
/// on depth as well as on size.
pub(super) const DEPTHS: [usize; 2] = [100_000, 2_000];
/// The length that an endless frame declares.
pub(super) const HUGE_BYTES: u32 = 1_000_000_000;

/// How a peer misbehaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attack {
    /// Sends random bytes without end.
    Garbage,
    /// Starts a huge frame or line before the login, and never ends it.
    EndlessFrame,
    /// Sends a value that is nested 100,000 deep, or 2,000 deep.
    DeepNesting,
    /// Sends small, valid messages without end, and never completes the login.
    PreLoginFlood,
    /// Sends a valid greeting at four bytes a second.
    SlowDrip,
    /// Closes the connection in the middle of its greeting, or at once.
    EarlyClose,
    /// Accepts the login, then answers every request twice with one recorded answer.
    ReplayedAnswer,
    /// Offers TLS with a certificate from an unknown authority. The client must ask for TLS.
    WrongCertificate,
    /// Accepts the login, then starts a huge frame. In HTTP, this is the body.
    EndlessFrameAfterLogin,
    /// Accepts the login, then sends small, valid messages without end.
    FloodAfterLogin,
}

impl Attack {
    /// Every attack.
    pub const ALL: [Self; 10] = [
        Self::Garbage,
        Self::EndlessFrame,
        Self::DeepNesting,
        Self::PreLoginFlood,
        Self::SlowDrip,
        Self::EarlyClose,
        Self::ReplayedAnswer,
        Self::WrongCertificate,
        Self::EndlessFrameAfterLogin,
        Self::FloodAfterLogin,
    ];

    /// Returns the name for command lines and reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Garbage => "garbage",
            Self::EndlessFrame => "endless-frame",
            Self::DeepNesting => "deep-nesting",
            Self::PreLoginFlood => "pre-login-flood",
            Self::SlowDrip => "slow-drip",
            Self::EarlyClose => "early-close",
            Self::ReplayedAnswer => "replayed-answer",
            Self::WrongCertificate => "wrong-certificate",
            Self::EndlessFrameAfterLogin => "endless-frame-after-login",
            Self::FloodAfterLogin => "flood-after-login",
        }
    }

    /// Builds the scripts that need only the steps before the server's first message (`opening`)
    /// and that message (`greeting`). Returns none for the other attacks.
    pub(super) fn build_generic(self, opening: Script, greeting: &[u8]) -> Vec<Script> {
        match self {
            Self::Garbage => vec![
                opening.clone().generate(make_garbage),
                opening.send(greeting).generate(make_garbage),
            ],
            Self::SlowDrip => vec![opening.drip(greeting)],
            Self::EarlyClose => {
                vec![opening.send(&greeting[..greeting.len() / 2]).close(), Script::new().close()]
            }
            Self::WrongCertificate => vec![Script::new().offer_tls()],
            _ => Vec::new(),
        }
    }
}

/// Returns 64 KiB: a random block, repeated so that an unoptimised build is fast enough.
fn make_garbage(seed: u64) -> Vec<u8> {
    let mut hasher = DefaultHasher::new();
    let words = (0..128).flat_map(|_| {
        hasher.write_u64(seed);
        hasher.finish().to_le_bytes()
    });
    words.collect::<Vec<u8>>().repeat(64)
}

/// Encodes a length in four bytes, the most significant first.
pub(super) fn encode_length(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).expect("a script's frames are below 4 GiB").to_be_bytes()
}
