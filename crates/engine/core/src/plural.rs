//! Writes counts in messages.

use std::fmt::Display;

/// Writes a count with a noun whose plural ends in `s`: `1 row`, `2 rows`.
pub fn pluralise(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_has_the_singular() {
        let texts = [0, 1, 2, 11].map(|count| pluralise(count, "row"));
        assert_eq!(texts, ["0 rows", "1 row", "2 rows", "11 rows"]);
    }
}
