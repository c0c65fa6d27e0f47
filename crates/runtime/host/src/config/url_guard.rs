//! Keeps a query's rows and a member's labels from choosing files or security settings through
//! parameters of the source's `url`.
//!
//! Invariant: such a parameter is found in the syntax of every store. To be sure of that, the
//! search ignores quotes and separators, and matches any name that ends like one in `GUARDED`.

use percent_encoding::percent_decode_str;
use postrider_settings::{Problem, Section, advise};

use super::member::Member;
use super::placeholders::{Part, split};

/// The URL parameters that choose a file or a security setting. Each pair has endings of their
/// names, and the values that are harmless. The first match counts. Turning TLS off counts as
/// harmless here, because the template's `allow_plain` controls that.
const GUARDED: [(&str, &str); 5] = [
    (
        "sslmode ssl tls sslaccept",
        "verifyfull verifyidentity strict true 1 on yes disable disabled none false 0 off no",
    ),
    ("trustservercertificate", "false no"),
    ("channelbinding", "require"),
    ("sslrootcert", "system"),
    (
        "passfile sslca sslcert sslkey sslfactory certificate certificateca certificatekey \
         options vfs nolock immutable modeof",
        "",
    ),
];

/// Refuses a URL parameter that chooses a file or a security setting, such as `sslrootcert`, if it
/// came from a query's row or a label. It is allowed if the template's `url` has the same value.
pub(super) fn check_url(template: &Section, source: &Section, member: &Member) -> Option<Problem> {
    let written: String = template.find("url").unwrap_or_default();
    let parts = split(&written);
    let is_data = match member.find("source.url") {
        Some(_) => member.file.is_none(),
        None => parts.iter().any(|part| matches!(part, Part::Label(_))),
    };
    let url: String = if is_data { source.find("url")? } else { return None };
    let allowed = list_guarded(&written.replace("{member}", member.name()));
    let (name, _) = list_guarded(&url).into_iter().find(|pair| !allowed.contains(pair))?;
    let text = advise(
        "a row or a label can't choose a file or a protection",
        format!(
            "remove the parameter that ends in {name:?}, or write it with the same value in the \
             template's `url`"
        ),
    );
    Some(source.refuse("url", text))
}

fn list_guarded(url: &str) -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    let mut before = String::new();
    let mut rest = url;
    while let Some((head, tail)) = rest.split_once('=') {
        before += &fold(head);
        rest = tail;
        let rule = GUARDED.into_iter().find_map(|(names, harmless)| {
            Some((names.split(' ').find(|name| before.ends_with(*name))?, harmless))
        });
        let Some((name, harmless)) = rule else { continue };
        let value = tail.trim_start().split(['&', ';', ' ']).next().unwrap_or_default();
        let word = value.replace(['-', '_', '\'', '"'], "").to_ascii_lowercase();
        if !harmless.split_whitespace().any(|one| one == word) {
            found.push((name, value.to_owned()));
        }
    }
    found
}

/// Makes `ssl-ca`, `SSL CA` and `ssl%5Fca` equal.
fn fold(text: &str) -> String {
    let letters = percent_decode_str(text).filter(u8::is_ascii_alphanumeric);
    letters.map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_protections_are_found_in_each_syntax() {
        for (url, count) in [
            ("postgres://u@h/d?sslmode=verify-full&channel_binding=require", 0),
            ("postgres://u@h/d?sslmode=require&sslkey=k&options=-cx", 3),
            ("host=h passfile = 'p'", 1),
            ("Host=h;Client Certificate Key=k", 1),
            ("mysql://u@h/d?ssl%2Dc%61=c&tls=skip-verify", 2),
            ("Server=h;Encrypt=True;TrustServerCertificate=False", 0),
            ("Server=h;Trust Server Certificate=yes;ServerCertificate=c", 2),
            ("file:a.db?nolock=1", 1),
        ] {
            assert_eq!(list_guarded(url).len(), count, "{url}");
        }
    }
}
