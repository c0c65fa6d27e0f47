//! Tells from an address which kind it belongs to, and whether it may hold a secret.
//!
//! Whether the address is valid is for the kind's adapter to say. No sink is named here, because
//! each declares its addresses in its profile.

use postrider_adapter::{AddressForm, SinkProfile};
use postrider_kinds::list_address_forms;
use postrider_transport::is_loopback;
use url::{Host, Url};

const SQLITE_ENDINGS: [&str; 4] = [".db", ".db3", ".sqlite", ".sqlite3"];
/// The parameters that are known to hold no secret. `id` is the end of `User ID`.
const PUBLIC_PARAMETERS: &str =
    "database dbname host id port server socket ssl ssl-mode sslmode user username";
/// Keywords of Npgsql and MySqlConnector that SqlClient does not have.
const FOREIGN_KEYWORDS: &str = "port username sslmode searchpath includeerrordetail \
    maximumpoolsize minimumpoolsize charset characterset allowuservariables \
    allowpublickeyretrieval treattinyasboolean convertzerodatetime";
const SQLSERVER_KEYWORDS: &str =
    "initialcatalog encrypt trusted_connection multipleactiveresultsets authentication";
/// A word of this length in a URL's path counts as a token, if it has a digit.
const TOKEN_CHARS: usize = 6;
/// From this length on, a capital is enough. Slack's tokens have 24 characters.
const LONG_TOKEN_CHARS: usize = 20;

/// Returns the scheme without JDBC's prefix and without a driver's name.
fn find_scheme(address: &str) -> Option<&str> {
    address.trim_start_matches("jdbc:").split_once(':')?.0.split('+').next()
}

fn find_host(address: &str) -> String {
    Url::parse(address).ok().and_then(|url| url.host_str().map(str::to_owned)).unwrap_or_default()
}

fn is_file(address: &str, endings: &[&str]) -> bool {
    (address.starts_with("file:") || !address.contains("://"))
        && !address.contains([';', '='])
        && endings.iter().any(|ending| address.ends_with(ending))
}

/// Returns the file that .NET's `Data Source=shop.db` names. Its other options are the driver's.
fn find_data_source(address: &str) -> Option<&str> {
    address.split(';').filter_map(|part| part.split_once('=')).find_map(|(name, value)| {
        let name = name.replace(' ', "").to_ascii_lowercase();
        let is_source = ["datasource", "filename"].contains(&name.as_str());
        (is_source && is_file(value.trim(), &SQLITE_ENDINGS)).then_some(value.trim())
    })
}

/// Returns whether the text is a reference. `file:shop.db` is none: it names the database itself.
pub(super) fn is_reference(text: &str) -> bool {
    let is_of_sink = list_address_forms()
        .iter()
        .any(|(form, _)| matches!(form, AddressForm::File(endings) if is_file(text, endings)));
    let is_data = is_file(text, &SQLITE_ENDINGS) || is_of_sink;
    // After the slip `env:$DATABASE_URL`, the error for a missing variable would show the URL.
    let is_name = !text.contains("://") && !text.contains(['=', '@']);
    is_name && (text.starts_with("env:") || (text.starts_with("file:") && !is_data))
}

/// Returns the kind of source for a database's address.
pub(super) fn find_source_kind(address: &str) -> Option<&'static str> {
    let address = address.to_ascii_lowercase();
    let has = |start: &str| address.split([';', ' ']).any(|part| part.starts_with(start));
    Some(match find_scheme(&address) {
        Some("postgres" | "postgresql") => "postgres-feed",
        Some("mysql" | "mysql2" | "mariadb") => "mysql",
        Some("sqlserver" | "mssql") => "sqlserver",
        Some("sqlite" | "sqlite3") => "sqlite",
        Some("https") if find_host(&address).contains(".documents.azure.") => "cosmos",
        _ if has("accountendpoint=") => "cosmos",
        _ if has("port=3306") || address.contains("@tcp(") || address.contains("@unix(") => "mysql",
        _ if has("port=5432") || has("host=") || has("dbname=") => "postgres-feed",
        _ if is_file(&address, &SQLITE_ENDINGS) => "sqlite",
        // The drivers of MySQL and of SQL Server both write this.
        _ if has("uid=") => return None,
        _ if is_foreign_to_sqlserver(&address) && !is_only_sqlserver(&address) => return None,
        _ if has("server=") || has("catalog=") => "sqlserver",
        _ if has("source=") && (has("id=") || has("database=")) => "sqlserver",
        _ if find_data_source(&address).is_some() => "sqlite",
        _ => return None,
    })
}

/// Returns a connection string's keywords and values in lower case, without their spaces.
fn list_pairs(address: &str) -> Vec<(String, String)> {
    let text = address.replace(' ', "").to_ascii_lowercase();
    let pairs = text.split(';').filter_map(|part| part.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns whether a connection string has a keyword that SqlClient refuses, or the login or the
/// host of a typical PostgreSQL or MySQL.
fn is_foreign_to_sqlserver(address: &str) -> bool {
    list_pairs(address).iter().any(|(name, value)| match name.as_str() {
        "user" | "userid" => value == "root" || value.starts_with("postgres"),
        "server" | "datasource" => {
            ["postgres", "mysql", "mariadb"].iter().any(|word| value.contains(word))
        }
        name => FOREIGN_KEYWORDS.split(' ').any(|known| known == name),
    })
}

/// Returns whether an address has a form that only SQL Server's drivers use.
pub(super) fn is_only_sqlserver(address: &str) -> bool {
    let has_sign = |(name, value): &(String, String)| match name.as_str() {
        "user" | "userid" => value == "sa",
        "server" | "datasource" => {
            ["tcp:", "\\", ",1433", ".database.windows.net"].iter().any(|it| value.contains(it))
        }
        name => SQLSERVER_KEYWORDS.split(' ').any(|known| known == name),
    };
    matches!(find_scheme(&address.to_ascii_lowercase()), Some("sqlserver" | "mssql"))
        || list_pairs(address).iter().any(has_sign)
}

/// Returns the kind of sink for a destination's address.
pub(super) fn find_sink_kind(address: &str) -> Option<&'static str> {
    let address = address.to_ascii_lowercase();
    let fitting = list_address_forms().into_iter().filter(|(form, _)| has_form(&address, *form));
    fitting.min().map(|(_, kind)| kind)
}

/// Returns whether an address in lower case has this form.
fn has_form(address: &str, form: AddressForm) -> bool {
    let scheme = find_scheme(address).unwrap_or_default();
    let is_http = ["http", "https"].contains(&scheme);
    let host = find_host(address);
    match form {
        AddressForm::AwsEndpoint(labels) => {
            let is_aws = host.contains(".amazonaws.com") || host.ends_with(".api.aws");
            is_http && is_aws && host.split('.').any(|label| labels.contains(&label))
        }
        AddressForm::HttpExcept(ending) => is_http && !host.ends_with(ending),
        AddressForm::Scheme(schemes) => schemes.contains(&scheme),
        AddressForm::Arn(service) => scheme == "arn" && address.split(':').nth(2) == Some(service),
        AddressForm::Containing(part) => address.contains(part),
        AddressForm::Exactly(text) => address == text,
        AddressForm::File(endings) => is_file(address, endings),
    }
}

/// Returns a destination's address in the spelling that its adapter reads.
///
/// # Errors
/// When the adapter refuses the address.
pub(super) fn respell_sink(profile: &SinkProfile, address: &str) -> Result<String, &'static str> {
    let takes_file = profile.address_forms.iter().any(|form| matches!(form, AddressForm::File(_)));
    let path = if takes_file { find_file_path(address) } else { None };
    (profile.respell)(path.as_deref().unwrap_or(address))
}

/// Returns a database's address in the spelling that the kind's adapter reads.
pub(super) fn respell_source(kind: &str, address: &str) -> String {
    if kind != "sqlite" {
        return address.to_owned();
    }
    if matches!(find_scheme(&address.to_ascii_lowercase()), Some("sqlite" | "sqlite3")) {
        return format!("sqlite:{}", strip_scheme(address));
    }
    let path = find_file_path(address);
    path.unwrap_or_else(|| find_data_source(address).unwrap_or(address).to_owned())
}

fn strip_scheme(address: &str) -> &str {
    address.trim_start_matches("jdbc:").split_once(':').unwrap_or_default().1
}

/// Returns the path that a `file:` URL names.
fn find_file_path(address: &str) -> Option<String> {
    if find_scheme(&address.to_ascii_lowercase()) != Some("file") {
        return None;
    }
    let rest = strip_scheme(address);
    if !rest.starts_with('/') {
        return Some(rest.to_owned());
    }
    let path = Url::parse(address).ok().and_then(|url| url.to_file_path().ok());
    Some(path.map_or(rest.trim_start_matches("//").to_owned(), |path| path.display().to_string()))
}

/// Returns whether the address has a password, an unknown parameter, or what looks like a token.
/// `profile` is that of a sink, and says where its tokens may stand.
pub(super) fn can_hold_secret(profile: Option<&SinkProfile>, address: &str) -> bool {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let takes_token = profile.is_some_and(|sink| sink.has_token_in_login);
    let has_login =
        rest.rsplit_once('@').is_some_and(|(user, _)| takes_token || user.contains(':'));
    let has_parameter = address.rsplit('=').skip(1).any(|before| {
        let name = before.rsplit([';', ' ', '?', '&']).next().unwrap_or_default();
        !PUBLIC_PARAMETERS.split(' ').any(|known| known.eq_ignore_ascii_case(name))
    });
    let is_token = |word: &str| {
        (word.len() >= TOKEN_CHARS && word.contains(char::is_numeric))
            || (word.len() >= LONG_TOKEN_CHARS && word.contains(char::is_uppercase))
    };
    let has_token = rest.contains('?') || rest.split('/').skip(1).any(is_token);
    has_login || has_parameter || (has_token && profile.is_some_and(|sink| sink.has_token_in_path))
}

/// Returns whether a URL plainly names this host or one in a private network.
pub(super) fn is_private(address: &str) -> bool {
    let host = find_host(address);
    is_loopback(&host)
        || Host::parse(&host).is_ok_and(|host| match host {
            Host::Ipv4(ip) => ip.is_private(),
            Host::Ipv6(ip) => ip.is_unique_local(),
            Host::Domain(name) => {
                !name.contains('.') || name.ends_with(".local") || name.ends_with(".internal")
            }
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_is_known_by_its_address() {
        for (address, kind) in [
            ("postgresql+psycopg://app@db/shop", "postgres-feed"),
            ("jdbc:postgresql://db/shop?user=app", "postgres-feed"),
            ("Host=db;Database=shop;Username=app", "postgres-feed"),
            ("mariadb://app@db/shop", "mysql"),
            ("app:x@tcp(db:3306)/shop", "mysql"),
            ("Server=db;Port=3306;Uid=app", "mysql"),
            ("Server=tcp:db,1433;User ID=app", "sqlserver"),
            ("Data Source=db;Initial Catalog=shop", "sqlserver"),
            ("AccountEndpoint=https://a/;AccountKey=x", "cosmos"),
            ("file:./dev.db", "sqlite"),
            ("mongodb://db/shop.db", ""),
            ("Server=db;Database=shop;Uid=app", ""),
            ("Data Source=shop.db", "sqlite"),
            ("Data Source=shop.db;Initial Catalog=shop", "sqlserver"),
            ("Data Source=shop.db;Database=shop", "sqlserver"),
        ] {
            assert_eq!(find_source_kind(address).unwrap_or_default(), kind, "{address}");
        }
    }

    #[test]
    fn a_destination_is_known_by_its_address() {
        for (address, kind) in [
            ("https://sqs.example.com/events.jsonl", "webhook"),
            ("https://sqs.eu-west-1.amazonaws.com/1/events", "sqs"),
            ("arn:aws:sns:eu-west-1:1:events", "sns"),
            ("kafka://a:9092,b:9092", "kafka"),
            ("rabbitmq-stream+tls://a", "rabbitmq-stream"),
            ("Endpoint=sb://a/;SharedAccessKey=x", "servicebus"),
            ("localhost:9092", ""),
        ] {
            assert_eq!(find_sink_kind(address).unwrap_or_default(), kind, "{address}");
        }
    }

    #[test]
    fn an_address_gets_the_spelling_of_its_adapter() {
        if let Some(kafka) = postrider_kinds::find_sink_profile("kafka") {
            assert_eq!(respell_sink(&kafka, "kafka://a:1,kafka://b:2/").unwrap(), "a:1,b:2");
        }
        assert_eq!(respell_source("sqlite", "jdbc:sqlite:shop.db"), "sqlite:shop.db");
        assert_eq!(respell_source("sqlite", "file:./dev.db"), "./dev.db");
        assert_eq!(
            respell_source("sqlite", "Cache=Shared; DataSource = My shop.db;"),
            "My shop.db"
        );
    }
}
