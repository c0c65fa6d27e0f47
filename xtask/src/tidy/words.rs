//! Counts the manual's hand-written words: everything between white space, code included.

use super::pages::{CONTENTS, find_links};
use crate::workspace::TextFile;

/// The guide is what the table of contents lists before this line.
const APPENDIX: &str = "\n# Appendix\n";
/// A page is generated from such a comment to its end.
const GENERATED_REST: [&str; 2] = ["<!-- Generated from ", "<!-- The rows are generated from "];
/// The table directly below such a comment is generated.
const GENERATED_TABLE: &str = "<!-- keys: ";

/// Returns the words of the guide, and of the whole book.
pub(super) fn measure(files: &[TextFile]) -> (usize, usize) {
    let contents = files.iter().find(|file| file.path == CONTENTS).map_or("", |file| &file.text);
    let guide = Vec::from_iter(find_links(contents.split(APPENDIX).next().unwrap_or_default()));
    let (mut in_guide, mut in_book) = (0, 0);
    for file in files.iter().filter(|file| file.path.ends_with(".md") && file.path != CONTENTS) {
        let Some(page) = file.path.strip_prefix("docs/") else { continue };
        let words = count(&file.text);
        in_book += words;
        if guide.contains(&page) {
            in_guide += words;
        }
    }
    (in_guide, in_book)
}

fn count(page: &str) -> usize {
    let mut words = 0;
    let mut is_generated = false;
    for line in page.lines() {
        if GENERATED_REST.iter().any(|mark| line.starts_with(mark)) {
            break;
        }
        is_generated = line.starts_with(GENERATED_TABLE) || (is_generated && line.starts_with('|'));
        if !is_generated {
            words += line.split_whitespace().count();
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn code_and_written_tables_count_but_generated_text_does_not() {
        assert_eq!(count("# A\n\n```sh\nrun  it\n```\n| b |\n"), 9);
        assert_eq!(count("a\n<!-- keys: x -->\n| key |\n|---|\n\n| b |\n"), 4);
        assert_eq!(count("a\n<!-- Generated from b.rs. -->\n\n## C\n"), 1);
        assert_eq!(count("a\n<!-- The rows are generated from b.rs. -->\n\n| c |\n"), 1);
    }

    #[test]
    fn the_guide_ends_at_the_appendix_and_the_book_has_every_page() {
        let files = [
            sample(CONTENTS, "[A](a.md)\n  - [B](x/b.md)\n\n# Appendix\n\n- [C](c.md)\n"),
            sample("docs/a.md", "one"),
            sample("docs/x/b.md", "two words"),
            sample("docs/c.md", "four words stand here"),
            sample("docs/unlisted.md", "one"),
            sample("docs/picture.svg", "no page"),
            sample("README.md", "no page"),
        ];
        assert_eq!(measure(&files), (3, 8));
    }
}
