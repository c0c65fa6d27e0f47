//! Finds weak settings: those that are allowed, but insecure or probably a mistake.
//!
//! Invariant: a finding never repeats a secret.

use std::path::PathBuf;

use postrider_adapter::describe_if_public;
use postrider_core::{Notice, Secret, codes};
use postrider_settings::{Key, Section, Shape, Value, has_reference};
use toml::de::{DeTable, DeValue};

use super::rules::is_rule_key;

/// Settings that weaken security when they are `true`, each with the risk and the remedy.
const SWITCHES: [(&str, &str, &str); 4] = [
    ("open", "anybody who reaches the listener can read all events", "give each reader a token"),
    (
        "allow_plain",
        "without TLS, anybody on the network can read and change data, passwords and tokens",
        "use TLS and remove this setting",
    ),
    ("unsigned", "the receiver cannot tell these requests from forged ones", "set signing_keys"),
    (
        "public_metrics",
        "anybody who reaches the listener can read the metrics",
        "scrape with viewer_token instead",
    ),
];
/// Settings that name a file which other users should not read.
const PRIVATE_FILES: [&str; 4] = ["path", "client_key_file", "key_file", "mirror_file"];
/// Secret settings that hold an address, with or without a password.
const ADDRESSES: [&str; 6] =
    ["url", "mirrors", "mirror_url", "servers", "proxy", "connection_string"];
/// The endings of names of parameters and headers that hold a secret, in lower case.
const SECRET_NAMES: [&str; 8] =
    ["password", "pwd", "secret", "token", "key", "key.pem", "signature", "authorization"];

/// Returns one sentence for each insecure or probably mistaken setting of a section. `table` is the
/// section as written.
pub(super) fn find_in_section(section: &Section, table: &DeTable<'_>) -> Vec<Notice> {
    let mut found = Vec::new();
    for (key, value) in section.list_values() {
        let Some(written) = table.get(key.name) else { continue };
        let mut texts = Vec::new();
        match key.shape {
            Shape::Switch if value == Value::Switch(true) => {
                if let Some((_, risk, remedy)) = SWITCHES.iter().find(|it| it.0 == key.name) {
                    texts.push(codes::CONFIG_WEAK.notice(*risk).with_remedy(remedy));
                }
            }
            Shape::Path if PRIVATE_FILES.contains(&key.name) => {
                texts.extend(describe_if_public(&section.get::<PathBuf>(key)));
            }
            Shape::Secret | Shape::Secrets | Shape::SecretTable => {
                texts = inspect_secret(section, key.name, written.get_ref());
                texts.dedup();
                texts.extend(inspect_spaces(section, &value));
            }
            Shape::Texts if is_rule_key(key.name) => texts.extend(inspect_patterns(section, key)),
            _ => {}
        }
        let prefix = format!("{}.{}: ", section.name, key.name);
        found.extend(texts.into_iter().map(|notice| notice.prefixed(&prefix)));
    }
    found
}

/// Finds secrets that are written in the configuration itself or in a file that everybody can read.
fn inspect_secret(section: &Section, key: &str, value: &DeValue<'_>) -> Vec<Notice> {
    let items: Vec<_> = match value {
        DeValue::Array(list) => list.iter().map(|item| item.get_ref()).collect(),
        DeValue::Table(table) => {
            let is_address = ADDRESSES.contains(&key);
            let secrets =
                table.iter().filter(|(name, _)| is_address || is_secret_name(name.get_ref()));
            // A template such as `partition-key = "{key}"` holds no secret.
            let is_template =
                |text: &str| !is_address && text.ends_with('}') && !text.contains('"');
            let items = secrets.map(|(_, item)| item.get_ref());
            items.filter(|item| !item.as_str().is_some_and(is_template)).collect()
        }
        single => vec![single],
    };
    let inspect = |text: &str| match text.split_once(':') {
        Some(("env", _)) => None,
        Some(("file", path)) => describe_if_public(&section.folder.join(path)),
        _ if ADDRESSES.contains(&key) && !has_password(text) => None,
        _ if !ADDRESSES.contains(&key) && (has_reference(text) || text.contains("{label")) => None,
        _ => Some(
            codes::CONFIG_SECRET
                .notice("the configuration file holds this secret in plain text")
                .with_remedy("write \"env:NAME\" or \"file:PATH\" instead"),
        ),
    };
    items.into_iter().filter_map(DeValue::as_str).filter_map(inspect).collect()
}

/// Finds a secret that starts or ends with a space. The spaces are not trimmed, because they may
/// belong to the secret.
fn inspect_spaces(section: &Section, value: &Value) -> Option<Notice> {
    // The listeners trim their tokens.
    let is_trimmed = section.name == "admin" || section.name.contains("serve");
    if is_trimmed && matches!(value, Value::Secret(_)) {
        return None;
    }
    let has_spaces = |text: &str| text.trim() != text && !text.trim().contains('\n');
    let problem = "the value starts or ends with a space or a line end, which counts as part of it";
    let remedy = "remove that, unless it belongs to the secret";
    let is_found = list_secrets(value).into_iter().map(Secret::expose).any(has_spaces);
    is_found.then(|| codes::CONFIG_SPACES.notice(problem).with_remedy(remedy))
}

pub(super) fn list_secrets(value: &Value) -> Vec<&Secret> {
    match value {
        Value::Secret(secret) => vec![secret],
        Value::List(secrets) => secrets.iter().collect(),
        Value::Table(pairs) => pairs.iter().map(|(_, secret)| secret).collect(),
        _ => Vec::new(),
    }
}

/// Finds a filter pattern with a character that is special in SQL or in regular expressions. Such a
/// pattern is not refused, because a topic, type or key may really contain the character.
fn inspect_patterns(section: &Section, key: &Key) -> Option<Notice> {
    // Spaces are normal in a header's pattern: around its `=`, and in its value.
    let is_header = key.name.ends_with("_headers");
    let is_special = |c: &char| "\\%?;()[]$+".contains(*c) || (c.is_whitespace() && !is_header);
    (1..).zip(section.find::<Vec<String>>(key.name)?).find_map(|(number, pattern)| {
        let found = pattern.replace("[*]", "").chars().find(is_special)?;
        Some(
            codes::CONFIG_PATTERN
                .notice(format!("item {number} has {found:?}, which matches only itself"))
                .with_remedy("the only wildcard is '*', and each pattern needs its own item"),
        )
    })
}

pub(super) fn is_secret_name(name: &str) -> bool {
    let name = name.trim_end().to_ascii_lowercase();
    // PostgreSQL's `sslkey` is a path.
    !name.ends_with("sslkey") && SECRET_NAMES.iter().any(|ending| name.ends_with(ending))
}

/// Returns whether a URL or a connection string appears to hold a password.
pub(super) fn has_password(address: &str) -> bool {
    let authority = address.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    let login = authority.and_then(|authority| authority.rsplit_once('@'));
    let is_variable = |text: &str| {
        let text = text.trim_start_matches(['=', '\'', '"']);
        text.trim_start_matches('{').starts_with("${") || text.starts_with("{label")
    };
    // In a URL's query, a value in braces is a placeholder of a template.
    let is_placeholder = |at: usize| address[at..].starts_with("={") && address[..at].contains('?');
    let is_secret_at = |at: usize| {
        is_secret_name(&address[..at]) && !is_placeholder(at) && !is_variable(&address[at..])
    };
    login.and_then(|(login, _)| login.split_once(':')).is_some_and(|(_, text)| !is_variable(text))
        || address.match_indices('=').any(|(at, _)| is_secret_at(at))
}
