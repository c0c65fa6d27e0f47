//! Rewrites a query from the service's SQL into that of Microsoft's emulator.
//!
//! The emulator takes `"x"` for a name, knows no backslash in a text, and finds no value different
//! from `null`. LINQ writes all three, and its filters would silently find nothing.
//!
//! Invariant: a rewritten query means the same when it is rewritten again, once [`to_service`] has
//! been applied. A client sends back the query of a plan.

use serde_json::Value;

/// The words after which `[` opens an array instead of naming a property.
const BEFORE_VALUE: [&str; 9] =
    ["SELECT", "VALUE", "DISTINCT", "WHERE", "AND", "OR", "NOT", "IN", "BETWEEN"];

/// A part of a query.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Token {
    /// A text, without its quotes and escapes.
    Text(String),
    /// A word, a number, a parameter, an operator or a bracket. A path such as `c.a.b` is one word.
    Code(String),
}

impl Token {
    pub(crate) fn is(&self, word: &str) -> bool {
        matches!(self, Self::Code(own) if own.eq_ignore_ascii_case(word))
    }

    /// Whether an expression begins after this token. After an operator, a path would bind to that.
    fn opens_expression(&self) -> bool {
        ["(", "[", ",", ":", "?"].iter().chain(&BEFORE_VALUE).any(|one| self.is(one))
    }

    /// The token's path, if it is one and not a keyword or a number.
    fn path(&self) -> Option<&str> {
        let Self::Code(word) = self else { return None };
        let is_keyword = BEFORE_VALUE.iter().any(|keyword| self.is(keyword));
        let is_word = word.starts_with(|c: char| c.is_ascii_alphabetic() || "_@".contains(c));
        (is_word && !is_keyword).then_some(word)
    }
}

/// Returns the emulator's form of a query. `parameters` is the list from the request.
pub(crate) fn translate(query: &str, parameters: &Value) -> Result<Vec<Token>, String> {
    let value_of = |token: &Token| match token {
        Token::Text(text) => Some(Value::from(text.as_str())),
        Token::Code(_) if token.is("null") => Some(Value::Null),
        Token::Code(word) => {
            let found = parameters.as_array()?.iter().find(|one| one["name"] == *word)?;
            Some(found["value"].clone())
        }
    };
    let tokens = compare_with_null(join_paths(split(query)?), |token| {
        value_of(token).is_some_and(|value| value.is_null())
    })?;
    let tokens = let_null_differ(tokens, |token| value_of(token).is_some());
    for (at, token) in tokens.iter().enumerate() {
        let rest = &tokens[at + 1..];
        let has_class = |pattern: Value| pattern.as_str().is_some_and(|text| text.contains('['));
        if token.is("LIKE") && rest.first().and_then(value_of).is_some_and(has_class) {
            return Err("this emulator does not support [ in a pattern of LIKE".into());
        }
        if token.is("ARRAY_CONTAINS")
            && let Some((_, 3..)) = measure_call(rest)
        {
            return Err("this emulator does not support a third argument of ARRAY_CONTAINS".into());
        }
    }
    Ok(tokens)
}

/// Writes tokens as the emulator reads them.
pub(crate) fn join(tokens: &[Token]) -> String {
    let words = tokens.iter().map(|token| match token {
        Token::Text(text) => format!("'{}'", text.replace('\'', "''")),
        Token::Code(word) => word.clone(),
    });
    Vec::from_iter(words).join(" ")
}

/// Turns a query of the emulator into one that a client can send.
pub(crate) fn to_service(query: &str) -> String {
    query.replace('\\', r"\\")
}

/// For tokens that start with `(`, counts the tokens up to its `)`, and the arguments.
pub(crate) fn measure_call(tokens: &[Token]) -> Option<(usize, usize)> {
    tokens.first().filter(|first| first.is("("))?;
    let (mut depth, mut arguments) = (0, 1);
    for (at, token) in tokens.iter().enumerate() {
        let is_any = |brackets: [&str; 3]| brackets.iter().any(|one| token.is(one));
        depth += i32::from(is_any(["(", "[", "{"])) - i32::from(is_any([")", "]", "}"]));
        arguments += usize::from(depth == 1 && token.is(","));
        if depth == 0 {
            return Some((at + 1, arguments));
        }
    }
    None
}

fn split(query: &str) -> Result<Vec<Token>, String> {
    let is_word = |c: char| c.is_alphanumeric() || "_@.".contains(c);
    let mut tokens = Vec::new();
    let mut rest = query.trim_start();
    while let Some(first) = rest.chars().next() {
        let length = if rest.starts_with("--") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("/*") {
            rest.find("*/").ok_or("a comment in the query has no end")? + 2
        } else if first == '"' || first == '\'' {
            let (text, length) =
                read_text(rest, first).ok_or("a text in the query is malformed")?;
            tokens.push(Token::Text(text));
            length
        } else {
            let is_sign = |at: usize, c| {
                first.is_ascii_digit() && "+-".contains(c) && rest[..at].ends_with(['e', 'E'])
            };
            let end = rest.char_indices().find(|&(at, c)| !is_word(c) && !is_sign(at, c));
            let long = [">>>", ">>", "<<", "<=", ">=", "<>", "!=", "??", "||"];
            let operator = long.into_iter().find(|one| rest.starts_with(one));
            let length = match end.map_or(rest.len(), |(at, _)| at) {
                0 => operator.map_or(first.len_utf8(), str::len),
                word => word,
            };
            tokens.push(Token::Code(rest[..length].to_owned()));
            length
        };
        rest = rest[length..].trim_start();
    }
    Ok(tokens)
}

/// Returns the text at the start of `query`, and its length there. Its escapes are those of JSON.
fn read_text(query: &str, quote: char) -> Option<(String, usize)> {
    let mut json = String::from('"');
    let mut letters = query.char_indices().skip(1).peekable();
    loop {
        match letters.next()? {
            (_, '\\') => match letters.next()?.1 {
                '\'' => json.push('\''),
                escaped => json.extend(['\\', escaped]),
            },
            (_, '\'') if quote == '\'' && letters.next_if(|(_, c)| *c == '\'').is_some() => {
                json.push('\'');
            }
            (at, letter) if letter == quote => {
                return Some((serde_json::from_str(&(json + "\"")).ok()?, at + 1));
            }
            (_, letter @ ('"' | ..' ')) => json += &format!("\\u{:04x}", u32::from(letter)),
            (_, letter) => json.push(letter),
        }
    }
}

/// Writes `c["a"]` as `c.a`, the only form by which the emulator plans an `ORDER BY`.
fn join_paths(tokens: Vec<Token>) -> Vec<Token> {
    let is_name = |text: &str| {
        text.starts_with(|c: char| !c.is_ascii_digit())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    let mut joined = Vec::new();
    for token in tokens {
        joined.push(token);
        if let [.., owner, open, Token::Text(name), close] = &joined[..]
            && let Some(path) = owner.path().filter(|path| !path.starts_with('@'))
            && (open.is("[") && close.is("]") && is_name(name))
        {
            let path = Token::Code(format!("{path}.{name}"));
            joined.splice(joined.len() - 4.., [path]);
        }
    }
    joined
}

/// Replaces `path = null` and `path != null`. In the service, every value differs from one of
/// another type. In the emulator, the comparison is then undefined.
fn compare_with_null(
    tokens: Vec<Token>,
    is_null: impl Fn(&Token) -> bool,
) -> Result<Vec<Token>, String> {
    let mut done = Vec::new();
    for token in tokens {
        done.push(token);
        let [.., before, left, operator, right] = &done[..] else { continue };
        let is_unequal = operator.is("!=") || operator.is("<>");
        if !(is_unequal || operator.is("=")) || !(is_null(left) || is_null(right)) {
            continue;
        }
        if before.opens_expression()
            && is_null(right)
            && let Some(path) = left.path()
        {
            let not = if is_unequal { "NOT " } else { "" };
            let test = format!("(IS_DEFINED({path}) ? {not}IS_NULL({path}) : undefined)");
            done.splice(done.len() - 3.., [Token::Code(test)]);
        } else if is_unequal {
            return Err(
                "this emulator supports != null only after a plain path; use IS_NULL".into()
            );
        }
    }
    Ok(done)
}

/// Makes `path != constant` true where the path's value is `null`, as it is in the service.
fn let_null_differ(mut tokens: Vec<Token>, has_value: impl Fn(&Token) -> bool) -> Vec<Token> {
    let is_constant = |token: &Token| {
        let is_number = matches!(token, Token::Code(word) if word.parse::<f64>().is_ok());
        has_value(token) || is_number || token.is("true") || token.is("false")
    };
    let is_end =
        |token: &Token| [")", ",", "AND", "OR", "ORDER", "OFFSET"].iter().any(|one| token.is(one));
    for at in (0..tokens.len()).rev() {
        if let [before, left, operator, right, rest @ ..] = &tokens[at..]
            && before.opens_expression()
            && (operator.is("!=") || operator.is("<>"))
            && is_constant(right)
            && rest.first().is_none_or(is_end)
            && let Some(path) = left.path()
        {
            let opening = Token::Code(format!("(IS_NULL({path}) OR"));
            tokens.insert(at + 4, Token::Code(")".into()));
            tokens.insert(at + 1, opening);
        }
    }
    tokens
}
