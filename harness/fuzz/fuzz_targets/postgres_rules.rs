//! Random bytes for the filter of PostgreSQL's SQL connections.
//!
//! Invariant: no bytes make the scanner panic, and its verdict does not depend on the pieces.

#![no_main]

#[path = "../../../crates/postgres/connect/src/rules.rs"]
mod rules;

use postrider_transport::{AnswerLimit, AnswerSize, FrameScanner, Scanner};

const SIZES: [AnswerSize; 3] = [AnswerSize::Bounded, AnswerSize::Streamed, AnswerSize::Unbounded];

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [size, piece, bytes @ ..] = input else { return };
    let limit = AnswerLimit::default();
    limit.set(SIZES[usize::from(*size) % SIZES.len()]);
    let scan = |piece_bytes| {
        let mut scanner = FrameScanner::new(rules::ResponseRules::new(limit.clone()));
        bytes.chunks(piece_bytes).try_for_each(|piece| scanner.scan(piece))
    };
    assert_eq!(scan(input.len()), scan(usize::from(*piece) + 1));
});
