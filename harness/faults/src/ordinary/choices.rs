//! The configurations of the schedules, drawn so that each valid pair of choices comes early.
//!
//! Invariant: a schedule's choices depend only on the seed and its number.

use std::collections::{HashMap, HashSet};
use std::fmt;

use rand::seq::SliceRandom;

use crate::schedule::create_rng;

/// What is chosen. An earlier choice decides which options a later one has.
const SUBJECTS: [&str; 10] = [
    "source",
    "table",
    "id",
    "columns",
    "deletes",
    "payload",
    "partitions",
    "isolation",
    "server",
    "http",
];

/// What the first schedules have with every seed, so that a short run has it too. The first has
/// the most checks on its rows.
const FIRST: [&[Choice]; 7] = [
    &[("source", "postgres-feed"), ("table", "adopted"), ("id", "bigserial"), ("columns", "added")],
    &[("source", "postgres-wal")],
    &[("source", "postgres-changes")],
    &[("source", "sqlite")],
    &[("source", "mysql")],
    // The usual set-up has few choices, so the search for pairs would come to it late.
    &[("source", "postgres-feed"), ("table", "own"), ("id", "generated"), ("payload", "json")],
    &[("source", "postgres-wal"), ("table", "own"), ("payload", "text")],
];

/// A subject, and the option that was chosen.
type Choice = (&'static str, &'static str);

/// One valid configuration.
#[derive(Clone, Default)]
pub(super) struct Choices(Vec<Choice>);

impl Choices {
    /// Returns the chosen option, or an empty text if the subject does not apply.
    pub(super) fn get(&self, subject: &str) -> &'static str {
        self.0.iter().find(|choice| choice.0 == subject).map_or("", |choice| choice.1)
    }

    /// Returns whether an event's payload is a whole row of the application's table.
    pub(super) fn has_rows(&self) -> bool {
        matches!(self.get("table"), "fed" | "captured")
    }

    pub(super) fn list_pairs(&self) -> impl Iterator<Item = (Choice, Choice)> {
        pair_up(&self.0)
    }

    fn list_options(&self, subject: &str) -> &'static [&'static str] {
        match (subject, self.get("source"), self.get("table")) {
            ("source", ..) => {
                &["sqlite", "postgres-feed", "postgres-wal", "postgres-changes", "mysql"]
            }
            ("table", "sqlite" | "mysql", _) => &["own"],
            ("table", "postgres-changes", _) => &["captured"],
            ("table", ..) => &["own", "adopted", "fed"],
            ("id", _, "own") => &["generated", "given"],
            ("id", ..) => &["generated", "given", "bigserial", "identity", "text"],
            ("columns", _, "adopted") => &["added", "none"],
            ("deletes", _, "adopted") => &["true", "false"],
            ("payload", "sqlite" | "mysql", _) => &["bytea", "json", "text"],
            ("payload", ..) => &["bytea", "json", "jsonb", "text"],
            ("partitions" | "http", "postgres-changes", _) => &[],
            ("partitions", ..) => &["1", "3", "8"],
            ("isolation" | "server", "sqlite", _) => &[],
            ("isolation", ..) => &["read committed", "repeatable read", "serializable"],
            ("server", "mysql", _) => &["mysql-8", "mysql-9", "mariadb"],
            ("server", ..) => &["postgres-15", "postgres-18"],
            ("http", ..) => &["run", "serve"],
            _ => &[],
        }
    }
}

impl fmt::Display for Choices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let texts = self.0.iter().map(|(subject, option)| format!("{subject}={option}"));
        f.write_str(&Vec::from_iter(texts).join(", "))
    }
}

fn pair_up<T: Copy>(items: &[T]) -> impl Iterator<Item = (T, T)> {
    (0..items.len()).flat_map(move |at| items[..at].iter().map(move |first| (*first, items[at])))
}

fn list_valid() -> Vec<Choices> {
    SUBJECTS.into_iter().fold(vec![Choices::default()], |begun, subject| {
        let extend = |choices: Choices| match choices.list_options(subject) {
            [] => vec![choices],
            options => {
                let add = |option: &&'static str| [&choices.0[..], &[(subject, *option)]].concat();
                options.iter().map(add).map(Choices).collect()
            }
        };
        begun.into_iter().flat_map(extend).collect()
    })
}

/// Returns the first `count` configurations, and how many pairs are possible. Each has the most
/// pairs that are not covered yet. When all are covered, that begins anew.
pub(super) fn draw(seed: u64, count: usize) -> (Vec<Choices>, usize) {
    let mut valid = list_valid();
    valid.shuffle(&mut create_rng(seed, 0, "choices"));
    // Numbers stand for the pairs, because hashing them in each round takes too long.
    let mut numbers: HashMap<Choice, usize> = HashMap::new();
    for choice in valid.iter().flat_map(|choices| &choices.0) {
        let next = numbers.len();
        numbers.entry(*choice).or_insert(next);
    }
    let number_pairs = |choices: &Choices| {
        let own = Vec::from_iter(choices.0.iter().map(|choice| numbers[choice]));
        Vec::from_iter(pair_up(&own).map(|(first, second)| first * numbers.len() + second))
    };
    let mut candidates = Vec::from_iter(valid.iter().map(|one| (one, number_pairs(one))));
    let possible: HashSet<usize> = candidates.iter().flat_map(|one| one.1.clone()).collect();
    let mut is_open = vec![false; numbers.len().pow(2)];
    let mut drawn = Vec::new();
    for index in 0..count {
        if !is_open.contains(&true) {
            possible.iter().for_each(|pair| is_open[*pair] = true);
            candidates.shuffle(&mut create_rng(seed, index as u64, "round"));
        }
        let required = FIRST.get(index).copied().unwrap_or_default();
        let (choices, pairs) = candidates
            .iter()
            .filter(|(choices, _)| required.iter().all(|choice| choices.0.contains(choice)))
            .max_by_key(|(_, pairs)| pairs.iter().filter(|pair| is_open[**pair]).count())
            .expect("what the first schedules require is valid");
        pairs.iter().for_each(|pair| is_open[*pair] = false);
        drawn.push((*choices).clone());
    }
    (drawn, possible.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sixty_schedules_cover_every_pair_and_a_shorter_run_begins_alike() {
        let (drawn, possible) = draw(7, 60);
        let covered: HashSet<_> = drawn.iter().flat_map(Choices::list_pairs).collect();
        assert_eq!(covered.len(), possible);
        assert_eq!(draw(7, 6).0[5].0, drawn[5].0);
        assert_eq!(drawn[0].get("id"), "bigserial");
    }
}
