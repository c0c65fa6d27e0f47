//! Parses choices and switches in the spellings that people type.

/// Returns the word that `text` means, in any letter case and with `_` or `-`.
pub fn find_choice<'a>(text: &str, words: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let fold = |text: &str| text.trim().to_ascii_lowercase().replace('_', "-");
    let given = fold(text);
    words.into_iter().find(|word| fold(word) == given)
}

/// Reads `true`, `yes`, `on`, `1` and their opposites, in any letter case.
pub fn parse_switch(text: &str) -> Option<bool> {
    let on = find_choice(text, ["true", "yes", "on", "1"]).map(|_| true);
    on.or_else(|| find_choice(text, ["false", "no", "off", "0"]).map(|_| false))
}
