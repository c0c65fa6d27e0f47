//! Puts the configured schema name into SQL texts.
//!
//! Invariant: every SQL file names the schema as `[changefeed]`, with the brackets, so that a
//! person can adapt the file with one search and replace. The configured name is quoted by SQL
//! Server's rules.

use postrider_core::{Error, Result};

/// The schema name that the SQL files use.
const PLACEHOLDER: &str = "[changefeed]";

/// The schema's name, quoted.
#[derive(Debug, Clone)]
pub(crate) struct SchemaName {
    schema: String,
}

impl SchemaName {
    pub(crate) fn new(schema: &str) -> Self {
        Self { schema: quote_name(schema) }
    }

    /// Replaces the schema name in `text`. String literals need no escaping, because a schema name
    /// can't contain a single quote (`config.rs`).
    pub(crate) fn fill(&self, text: &str) -> String {
        text.replace(PLACEHOLDER, &self.schema)
    }
}

pub(crate) fn quote_name(name: &str) -> String {
    format!("[{}]", name.replace(']', "]]"))
}

/// Refuses a name with a trailing space, which SQL Server ignores in comparisons.
pub(crate) fn check_no_trailing_space(what: &str, name: &str) -> Result<()> {
    if name.ends_with(' ') {
        Err(Error::permanent(format!(
            "{what} {name:?} ends with a space, which SQL Server ignores in comparisons"
        ))
        .with_remedy("remove the space"))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_schemas_name_is_quoted_wherever_it_stands() {
        let text = "exec [changefeed].[read_feed:outbox]";
        assert_eq!(SchemaName::new("changefeed").fill(text), text);
        assert_eq!(SchemaName::new("a]b").fill(text), "exec [a]]b].[read_feed:outbox]");
    }
}
