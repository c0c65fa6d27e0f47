//! Checks a server's bytes before a client library decodes them.
//!
//! Invariant: whether bytes are accepted does not depend on how they are split into reads.

/// The reason for refusing a server's bytes. It completes the sentence "the server sent …".
pub type Violation = &'static str;

/// Checks the bytes that one connection receives, in their order.
pub trait Scanner: Send + Sync + 'static {
    /// Checks the next bytes. After an error, this method is not called again.
    ///
    /// # Errors
    /// The limit or rule that the bytes break.
    fn scan(&mut self, bytes: &[u8]) -> Result<(), Violation>;

    /// Records that the client wrote `bytes` more bytes, for limits that depend on requests.
    fn record_sent(&mut self, _bytes: usize) {}
}

/// What to do with the bytes between a frame's header and the next frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameBody {
    /// Let this many bytes pass without a check.
    Skip(usize),
    /// Collect this many bytes for [`FrameRules::check_body`]. The rules must limit the number.
    Inspect(usize),
}

/// The rules of a protocol whose frames start with a header of fixed size.
pub trait FrameRules: Send + Sync + 'static {
    /// The size of a frame's header, in bytes; at least 1.
    const HEAD_BYTES: usize;

    /// Checks a frame's header of exactly [`HEAD_BYTES`](Self::HEAD_BYTES) bytes. Returns the
    /// length of the frame's body, and whether to inspect it.
    ///
    /// # Errors
    /// The limit or rule that the frame breaks.
    fn check_head(&mut self, head: &[u8]) -> Result<FrameBody, Violation>;

    /// Checks a body for which `check_head` returned `Inspect`. The client library may already have
    /// the start of the body, but not its last byte.
    ///
    /// # Errors
    /// The limit or rule that the frame breaks.
    fn check_body(&mut self, _head: &[u8], _body: &[u8]) -> Result<(), Violation> {
        Ok(())
    }

    /// Same as [`Scanner::record_sent`].
    fn record_sent(&mut self, _bytes: usize) {}
}

/// A [`Scanner`] that splits bytes into frames and applies [`FrameRules`] to each.
pub struct FrameScanner<R> {
    rules: R,
    /// The current frame's header and inspected body, as far as they have arrived.
    frame: Vec<u8>,
    /// What to do with the current frame's body, or `None` while its header is incomplete.
    body: Option<FrameBody>,
    /// The number of bytes that have yet to arrive of the current frame's header or body.
    missing: usize,
}

impl<R: FrameRules> FrameScanner<R> {
    /// Creates a scanner that expects the start of a frame.
    pub fn new(rules: R) -> Self {
        const { assert!(R::HEAD_BYTES > 0) };
        Self { rules, frame: Vec::new(), body: None, missing: R::HEAD_BYTES }
    }
}

impl<R: FrameRules> Scanner for FrameScanner<R> {
    fn scan(&mut self, mut bytes: &[u8]) -> Result<(), Violation> {
        loop {
            let (part, rest) = bytes.split_at(self.missing.min(bytes.len()));
            bytes = rest;
            self.missing -= part.len();
            if !matches!(self.body, Some(FrameBody::Skip(_))) {
                self.frame.extend_from_slice(part);
            }
            if self.missing > 0 {
                return Ok(());
            }
            let (head, body) = self.frame.split_at(R::HEAD_BYTES);
            match self.body.take() {
                None => {
                    let next = self.rules.check_head(head)?;
                    let (FrameBody::Skip(length) | FrameBody::Inspect(length)) = next;
                    self.missing = length;
                    self.body = Some(next);
                    continue;
                }
                Some(FrameBody::Inspect(_)) => self.rules.check_body(head, body)?,
                Some(FrameBody::Skip(_)) => {}
            }
            self.frame.clear();
            self.missing = R::HEAD_BYTES;
        }
    }

    fn record_sent(&mut self, bytes: usize) {
        self.rules.record_sent(bytes);
    }
}
