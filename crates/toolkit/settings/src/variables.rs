//! Replaces each `${NAME}` in a text with the value of that environment variable.
//!
//! Invariant: a `${NAME}` inside a variable's value is not replaced in turn, and the value is never
//! part of an error.

use postrider_core::Notice;

use crate::advise;
use crate::quoting::quote;

/// The placeholders of a sink's templates. `${topic}` is not a variable, but a dollar sign followed
/// by the placeholder `{topic}`.
const PLACEHOLDERS: [&str; 6] = ["topic", "type", "key", "schema", "table", "op"];

enum Part<'a> {
    Literal(&'a str),
    /// The variable's name, and the rest of the text within the braces, such as `:-default`.
    Variable(&'a str, &'a str),
}

fn split(text: &str) -> Vec<Part<'_>> {
    let mut parts = Vec::new();
    let mut done = 0;
    for (at, _) in text.match_indices("${") {
        let Some((inner, _)) = text[at + 2..].split_once('}') else { break };
        let end = inner.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let (name, rest) = inner.split_at(end.unwrap_or(inner.len()));
        let is_variable = name.starts_with(|c: char| !c.is_ascii_digit())
            && (rest.is_empty() || rest.starts_with([':', '-', '?']))
            && !PLACEHOLDERS.contains(&name);
        if at < done || !is_variable {
            continue;
        }
        let before = &text[done..at];
        done = at + inner.len() + "${}".len();
        parts.extend(match before.strip_suffix('$') {
            Some(before) => [Part::Literal(before), Part::Literal(&text[at..done])],
            None => [Part::Literal(before), Part::Variable(name, rest)],
        });
    }
    parts.push(Part::Literal(&text[done..]));
    parts
}

pub(crate) fn has_variable(text: &str) -> bool {
    split(text).iter().any(|part| matches!(part, Part::Variable(..)))
}

/// Returns the text with `x` in place of each variable, so that only the literal parts decide how a
/// value is quoted.
fn outline(parts: &[Part<'_>]) -> String {
    parts.iter().map(|part| if let Part::Literal(text) = part { *text } else { "x" }).collect()
}

/// Fills in the variables in the text of the setting `key`. `read` must fail for a variable that is
/// unset or empty.
pub(crate) fn fill_in(
    key: &str,
    text: &str,
    read: &dyn Fn(&str) -> Result<String, Notice>,
) -> Result<String, Notice> {
    let parts = split(text);
    let mut filled = String::new();
    let mut before = String::new();
    for (index, part) in parts.iter().enumerate() {
        let (name, rest) = match *part {
            Part::Variable(name, rest) => (name, rest),
            Part::Literal(text) => {
                filled += text;
                before += text;
                continue;
            }
        };
        let escape = "write $${ for a literal ${";
        let value = match rest.strip_prefix(":-").filter(|default| !default.contains('{')) {
            Some(default) => read(name).unwrap_or_else(|_| default.to_owned()),
            None if rest.is_empty() => read(name).map_err(|unset| {
                let remedies = Vec::from_iter(unset.remedy().into_iter().chain([escape]));
                advise(unset.problem(), remedies.join("; "))
            })?,
            None => {
                let problem = "only ${NAME} and ${NAME:-default without braces} are filled in";
                return Err(advise(problem, escape));
            }
        };
        let value = value.trim_end_matches(['\r', '\n']);
        filled += &quote(key, &before, value, &outline(&parts[index + 1..])).ok_or_else(|| {
            let problem = format!(
                "environment variable {name} has a character that would end its part of the \
                 connection string"
            );
            advise(problem, "let the variable hold that whole part")
        })?;
        // A variable at the start of the text may hold a URL's scheme, which decides how later
        // variables are quoted.
        before += if before.is_empty() { value } else { "x" };
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(key: &str, text: &str) -> Result<String, Notice> {
        fill_in(key, text, &|name| match name {
            "A" | "lower" => Ok("a/b\r\n".to_owned()),
            "BASE" => Ok("https://h:1".to_owned()),
            "AGAIN" => Ok("${A}".to_owned()),
            "PW" => Ok(r"p@%;' }\".to_owned()),
            _ => Err(format!("{name} is not set").into()),
        })
    }

    #[test]
    fn variables_are_filled_in_once_and_other_dollar_signs_stay() {
        for (text, filled) in [
            ("Bearer ${A}${lower}", "Bearer a/ba/b"),
            ("${AGAIN} $${A}", "${A} ${A}"),
            ("${NO:-b}${NO:-}${A:-c}", "ba/b"),
            ("a=${PW};b", r"a=p@%;' }\;b"),
        ] {
            assert_eq!(fill("headers", text).as_deref(), Ok(filled));
        }
        for text in ["$JS.${topic}.$${type}.${header.X}", "${{A}}", "pa$$${", "${}${1}${é}$A"] {
            assert_eq!(fill("subject", text).as_deref(), Ok(text));
            assert!(!has_variable(text));
        }
    }

    #[test]
    fn a_password_stays_one_value_in_every_kind_of_address() {
        let encoded = "p%40%25%3B%27%20%7D%5C";
        for (text, value) in [
            ("postgres://u:${PW}@h/d", encoded),
            ("nats://a/,nats://${PW}@b", encoded),
            ("jdbc:postgresql://h/d?user=u&password=${PW}", encoded),
            ("host=h password=${PW} user=u", r"'p@%;\' }\\'"),
            ("host=h password='${PW}'", r"p@%;\' }\\"),
            ("Server=h;Password=${PW};User ID=u", r"'p@%;'' }\'"),
            ("Server=h;Password='1${PW}'", r"p@%;'' }\"),
            ("Pwd=${PW};Driver={D}", r"{p@%;' }}\}"),
            ("jdbc:sqlserver://h;password={${PW}};user=u@h", r"p@%;' }}\"),
            ("sqlserver://h;password=${PW}", r"{p@%;' }}{\}"),
        ] {
            assert_eq!(fill("url", text), Ok(text.replace("${PW}", value)));
        }
        assert_eq!(fill("url", "${BASE}/${A}?t=${A}").as_deref(), Ok("https://h:1/a/b?t=a%2Fb"));
    }

    #[test]
    fn what_can_not_be_filled_in_is_refused_with_its_cause() {
        for (text, cause) in [
            ("${NO}", "NO is not set; write $${"),
            ("${env:A}", "only ${NAME}"),
            ("${NO:-${A}}", "only ${NAME}"),
            ("Server=h;Password=1${PW}", "PW has a character"),
        ] {
            assert!(fill("url", text).expect_err(text).contains(cause), "{text}");
        }
    }
}
