//! Finds a password in libpq's password file, `.pgpass`.

use std::path::Path;

use postrider_settings::read_text_file;
use tokio_postgres::Config;
use tokio_postgres::config::Host;

/// The default socket directories of common builds of libpq. In `.pgpass`, the host `localhost`
/// matches them.
const USUAL_SOCKETS: [&str; 3] = ["/tmp", "/run/postgresql", "/var/run/postgresql"];

/// Returns the password of the first line that matches this login, or `None` if no line matches or
/// the file is missing.
pub(crate) fn find_password(file: &Path, login: &Config) -> Option<String> {
    let text = read_text_file(file).ok()?;
    let host = match login.get_hosts().first()? {
        Host::Tcp(host) => host.as_str(),
        #[cfg(unix)]
        Host::Unix(folder) => folder.to_str()?,
    };
    let alias = if USUAL_SOCKETS.contains(&host) { "localhost" } else { host };
    let port = login.get_ports().first()?.to_string();
    let user = login.get_user().map(str::to_owned).or_else(|| whoami::username().ok())?;
    let database = login.get_dbname().unwrap_or(&user);
    text.lines().find_map(|line| {
        [host, alias].into_iter().find_map(|host| match_line(line, [host, &port, database, &user]))
    })
}

fn match_line(mut line: &str, wanted: [&str; 4]) -> Option<String> {
    for value in wanted {
        let (field, rest) = split_field(line);
        if field != value && !line.starts_with("*:") {
            return None;
        }
        line = rest?;
    }
    Some(split_field(line).0)
}

/// Returns the text up to a colon, and what follows it. A backslash escapes the next character.
fn split_field(line: &str) -> (String, Option<&str>) {
    let mut field = String::new();
    let mut letters = line.chars();
    while let Some(letter) = letters.next() {
        match letter {
            ':' => return (field, Some(letters.as_str())),
            '\\' => field.push(letters.next().unwrap_or(letter)),
            _ => field.push(letter),
        }
    }
    (field, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_gives_its_password_only_if_all_fields_fit() {
        for (line, password) in [
            (r"\:\:1:5432:shop:app:a\:b\\c ", Some(r"a:b\c ")),
            ("*:*:*:*:p:comment", Some("p")),
            ("#*:*:*:*:p", None),
            (r"\*:*:*:*:p", None),
            ("*:543:*:*:p", None),
            ("*:*:other:*:p", None),
            ("*:*:*:apple:p", None),
            ("*:*:*:app", None),
        ] {
            let found = match_line(line, ["::1", "5432", "shop", "app"]);
            assert_eq!(found.as_deref(), password, "{line}");
        }
    }
}
