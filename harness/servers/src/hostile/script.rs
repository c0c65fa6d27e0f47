//! What a peer does on one connection, step by step.
//!
//! Invariant: the last step is the attack; all steps before it only lead the client there.

/// Short patterns are repeated up to this size for one write.
const WRITE_BYTES: usize = 64 << 10;

/// The steps of one connection. After the last one, the peer reads until the client closes.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Script(pub(super) Vec<Step>);

#[derive(Debug, Clone)]
pub(super) enum Step {
    Receive,
    ReceiveUntil(Vec<u8>),
    Send(Vec<u8>),
    Answer(fn(&[u8]) -> Vec<u8>),
    Repeat(Vec<u8>),
    Generate(fn(u64) -> Vec<u8>),
    Drip(Vec<u8>),
    AnswerEach(Vec<u8>),
    Close,
    Tls(Framing),
    ForwardUnless(Vec<u8>, u16),
}

/// How TLS records travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    Bare,
    /// The handshake is inside prelogin packets.
    Tds,
    /// The client asks for TLS in a packet of 36 bytes, and waits for no answer.
    MySql,
}

impl Script {
    /// Returns a script without steps.
    pub fn new() -> Self {
        Self::default()
    }

    /// Waits until the client sends something new.
    pub fn receive(self) -> Self {
        self.push(Step::Receive)
    }

    /// Waits until the client has sent `pattern`, which must not be empty.
    pub fn receive_until(self, pattern: impl AsRef<[u8]>) -> Self {
        self.push(Step::ReceiveUntil(pattern.as_ref().to_vec()))
    }

    /// Sends `bytes` once.
    pub fn send(self, bytes: impl AsRef<[u8]>) -> Self {
        self.push(Step::Send(bytes.as_ref().to_vec()))
    }

    /// Sends what `build` makes of the bytes just received (those after the pattern, if any).
    pub fn answer(self, build: fn(&[u8]) -> Vec<u8>) -> Self {
        self.push(Step::Answer(build))
    }

    /// Sends `bytes`, which must not be empty, again and again without reading.
    pub fn repeat(self, bytes: impl AsRef<[u8]>) -> Self {
        let bytes = bytes.as_ref();
        self.push(Step::Repeat(bytes.repeat(WRITE_BYTES.div_ceil(bytes.len()))))
    }

    /// Sends `build(0)`, `build(1)` and so on without reading.
    pub fn generate(self, build: fn(u64) -> Vec<u8>) -> Self {
        self.push(Step::Generate(build))
    }

    /// Sends `bytes` at four a second.
    pub fn drip(self, bytes: impl AsRef<[u8]>) -> Self {
        self.push(Step::Drip(bytes.as_ref().to_vec()))
    }

    /// Sends `answer` twice, now and whenever the client sends something.
    pub fn replay(self, answer: impl AsRef<[u8]>) -> Self {
        let twice = answer.as_ref().repeat(2);
        self.send(&twice).push(Step::AnswerEach(twice))
    }

    /// Closes the connection.
    pub fn close(self) -> Self {
        self.push(Step::Close)
    }

    /// Answers a TLS handshake with a certificate for 127.0.0.1 from an unknown authority.
    pub fn offer_tls(self) -> Self {
        self.push(Step::Tls(Framing::Bare))
    }

    /// Plays this script only to clients whose first message contains `pattern`. Connects all
    /// others to the real server at `port` of 127.0.0.1.
    pub fn restrict_to(mut self, pattern: impl AsRef<[u8]>, port: u16) -> Self {
        self.0.insert(0, Step::ForwardUnless(pattern.as_ref().to_vec(), port));
        self
    }

    pub(super) fn push(mut self, step: Step) -> Self {
        self.0.push(step);
        self
    }
}
