//! Finds code that stands more than once.
//!
//! What lives here: the two measures, exact and alike. What does not: which files are measured and
//! the report (`size.rs`).
//! Invariant: the first copy is free. Only the lines that sharing would save are counted.

use std::collections::HashMap;

/// The shortest run of equal lines that counts as a copy.
const MIN_RUN_LINES: usize = 6;
/// The shortest function that is compared. Shorter ones look alike by their signature alone.
const MIN_FUNCTION_LINES: usize = 8;
/// Two functions are alike when they share this much of their words, in order.
const MIN_SIMILARITY_PERCENT: usize = 72;

/// A line of code, without its indentation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Line<'a> {
    pub path: &'a str,
    /// From 1.
    pub number: usize,
    pub text: &'a str,
}

/// Lines that repeat earlier ones.
#[derive(Debug)]
pub(super) struct Repetition<'a> {
    pub copy: Line<'a>,
    pub original: Line<'a>,
    pub lines: usize,
}

/// Finds runs of equal lines. Lines that hold only punctuation are skipped.
pub(super) fn find_exact<'a>(files: &[Vec<Line<'a>>]) -> Vec<Repetition<'a>> {
    let mut originals = HashMap::new();
    let mut found: Vec<Repetition<'a>> = Vec::new();
    for file in files {
        let lines: Vec<_> = file.iter().filter(|line| split_words(line).next().is_some()).collect();
        let mut counted_until = 0;
        for (start, run) in lines.windows(MIN_RUN_LINES).enumerate() {
            let texts: Vec<_> = run.iter().map(|line| line.text).collect();
            let Some(&original) = originals.get(&texts) else {
                originals.insert(texts, *run[0]);
                continue;
            };
            let end = start + MIN_RUN_LINES;
            match found.last_mut() {
                Some(last) if start < counted_until => last.lines += end - counted_until,
                _ => found.push(Repetition { copy: *run[0], original, lines: MIN_RUN_LINES }),
            }
            counted_until = end;
        }
    }
    found
}

/// Finds functions that resemble an earlier one.
///
/// Similarity is twice the longest common subsequence of their words over the sum of their lengths.
pub(super) fn find_alike<'a>(functions: &[Vec<Line<'a>>]) -> Vec<Repetition<'a>> {
    let mut dictionary = HashMap::new();
    let mut earlier: Vec<(Line<'a>, Vec<usize>)> = Vec::new();
    let mut found = Vec::new();
    for function in functions.iter().filter(|lines| lines.len() >= MIN_FUNCTION_LINES) {
        let mut words = Vec::new();
        for word in function.iter().flat_map(split_words) {
            let next = dictionary.len();
            words.push(*dictionary.entry(word).or_insert(next));
        }
        let mut has_word = vec![false; dictionary.len()];
        words.iter().for_each(|word| has_word[*word] = true);
        let alike = earlier.iter().find(|(_, other)| {
            let needed = ((words.len() + other.len()) * MIN_SIMILARITY_PERCENT).div_ceil(200);
            // Two cheap upper bounds rule out nearly all pairs.
            words.len().min(other.len()) >= needed
                && other.iter().filter(|word| has_word[**word]).count() >= needed
                && count_shared_in_order(&words, other) >= needed
        });
        if let Some(&(original, _)) = alike {
            found.push(Repetition { copy: function[0], original, lines: function.len() });
        }
        earlier.push((function[0], words));
    }
    found
}

fn split_words<'a>(line: &Line<'a>) -> impl Iterator<Item = &'a str> + use<'a> {
    line.text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Returns the length of the longest common subsequence.
fn count_shared_in_order(left: &[usize], right: &[usize]) -> usize {
    let mut row = vec![0; right.len() + 1];
    for word in left {
        let mut diagonal = 0;
        for (at, other) in right.iter().enumerate() {
            let above = row[at + 1];
            row[at + 1] = if word == other { diagonal + 1 } else { above.max(row[at]) };
            diagonal = above;
        }
    }
    row[right.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a line of each word.
    fn split_lines(text: &str) -> Vec<Line<'_>> {
        (1..).zip(text.split(' ')).map(|(number, text)| Line { path: "a", number, text }).collect()
    }

    #[test]
    fn six_equal_lines_are_a_copy_and_each_line_counts_once() {
        let count = |copy| {
            let found = find_exact(&[split_lines("a b c d e f g h"), split_lines(copy)]);
            found.iter().map(|run| (run.copy.number, run.lines)).collect::<Vec<_>>()
        };
        assert_eq!(count("a b c d e x"), []);
        assert_eq!(count("x b c d } e f g x"), [(2, 6)]);
        assert_eq!(count("a b c d e f g h"), [(1, 8)]);
    }

    #[test]
    fn functions_are_alike_at_80_percent_and_not_at_70_or_in_another_order() {
        let count = |copy| {
            let found = find_alike(&[split_lines("a b c d e f g h i j"), split_lines(copy)]);
            found.iter().map(|function| function.lines).sum::<usize>()
        };
        assert_eq!(count("a x c d e f y h i j"), 10);
        assert_eq!(count("a x c d z f y h i j"), 0);
        assert_eq!(count("j i h g f e d c b a"), 0);
    }
}
