//! Connection strings as drivers and consoles write them.

use tokio_postgres::config::Host;

use super::*;

fn parse(text: &str) -> Address {
    parse_with(text, &[]).unwrap()
}

fn expect_parse_error(text: &str) -> String {
    parse_with(text, &[]).map(|_| ()).unwrap_err().to_string()
}

#[test]
fn all_forms_say_the_same() {
    for text in [
        "postgres://me:p%40%20'x@db.example:6432/app%20db?application_name=x&sslmode=verify-ca",
        "postgresql://db.example:6432/app%20db?user=me&password=p%40%20'x&sslmode=verify-ca\
         &application_name=x",
        "host=db.example port = 6432 user=me password='p@ \\'x' dbname='app db' \
         sslmode=verify-ca application_name=x",
    ] {
        let address = parse(text);
        let [place] = &address.places[..] else { panic!("one place: {text}") };
        assert_eq!(place.name, "db.example:6432", "{text}");
        assert_eq!(place.tls, TlsMode::VerifyCa, "{text}");
        assert_eq!(place.config.get_user(), Some("me"), "{text}");
        assert_eq!(place.config.get_password(), Some(&b"p@ 'x"[..]), "{text}");
        assert_eq!(place.config.get_dbname(), Some("app db"), "{text}");
        assert_eq!(place.config.get_application_name(), Some("x"), "{text}");
        assert_eq!(place.config.get_ssl_mode(), SslMode::Require, "{text}");
    }
}

#[test]
fn several_hosts_each_have_a_place() {
    let address = parse("postgres://u@a,b:1,[::1]:2,%2Frun%2Fpg/d");
    let names: Vec<_> = address.places.iter().map(|place| place.name.as_str()).collect();
    assert_eq!(names, ["a:5432", "b:1", "[::1]:2", "/run/pg"]);
    let modes: Vec<_> = address.places.iter().map(|place| place.tls).collect();
    use TlsMode::{Disable, VerifyFull};
    assert_eq!(modes, [VerifyFull, VerifyFull, Disable, Disable]);
    assert!(matches!(address.places[3].config.get_hosts(), [Host::Unix(_)]));
    assert!(address.needs_writable);
    assert!(!parse("host=a,b target_session_attrs=any").needs_writable);
    assert_eq!(parse("host=a,b port=1,2").places[1].name, "b:2");
    assert_eq!(parse("host=a,b port=7").places[1].name, "b:7");
}

#[test]
fn tls_is_verified_unless_the_host_is_local_or_sslmode_is_set() {
    for (text, mode) in [
        ("postgres://u@db/d", TlsMode::VerifyFull),
        ("postgres://u@10.0.0.1/d", TlsMode::VerifyFull),
        ("postgres://u@localhost.evil.example/d", TlsMode::VerifyFull),
        ("postgres://u@localhost/d", TlsMode::Disable),
        ("postgres://u@127.0.0.1/d", TlsMode::Disable),
        ("postgres://u@[::1]/d", TlsMode::Disable),
        ("postgres:///d?host=/run/postgresql", TlsMode::Disable),
        ("host=localhost hostaddr=10.0.0.1", TlsMode::VerifyFull),
        ("postgres://u@localhost/d?sslmode=require", TlsMode::Require),
        ("postgres://u@localhost/d?sslrootcert=/a.pem", TlsMode::VerifyFull),
        ("postgres://u@db/d?sslmode=require&sslrootcert=/a.pem", TlsMode::VerifyCa),
        ("postgres://u@localhost/d?sslmode=disable", TlsMode::Disable),
    ] {
        assert_eq!(parse(text).places[0].tls, mode, "{text}");
    }
}

#[test]
fn sslmode_disable_needs_allow_plain_for_another_host() {
    let mut tls = TlsConfig::default();
    tls.allow_plain = true;
    for hosts in ["host=db", "host=localhost,db", "host=localhost hostaddr=10.0.0.1"] {
        let text = format!("{hosts} sslmode=disable");
        assert!(expect_parse_error(&text).contains("allow_plain"), "{text}");
        assert_eq!(Address::parse(&text, &tls).unwrap().places[0].tls, TlsMode::Disable);
    }
    assert_eq!(Address::parse("host=db", &tls).unwrap().places[0].tls, TlsMode::VerifyFull);
}

#[test]
fn timeouts_have_libpqs_units_and_safe_defaults() {
    let config = parse("postgres://u@db/d").places.remove(0).config;
    assert_eq!(config.get_tcp_user_timeout(), Some(&TCP_USER_TIMEOUT));
    assert_eq!(config.get_keepalives_idle(), KEEPALIVE_IDLE);
    let address = parse("host=db tcp_user_timeout=1500 connect_timeout=3 keepalives_count=9");
    let config = &address.places[0].config;
    assert_eq!(config.get_tcp_user_timeout(), Some(&Duration::from_millis(1_500)));
    assert_eq!(config.get_keepalives_retries(), Some(9));
    assert_eq!(address.connect_timeout, Some(Duration::from_secs(3)));
}

#[test]
fn refusals_name_the_place_and_never_the_password() {
    for (text, says) in [
        ("mysql://u:hunter2@h/d", "not a PostgreSQL URL"),
        ("hunter2", "not a PostgreSQL URL"),
        ("", "not a PostgreSQL URL"),
        ("postgres://u:hunter2@2@h/d", "write @ as %40"),
        ("postgres://u:hunter2/2@h/d", "write @ as %40"),
        ("postgres://u:hunter2?2@h/d", "write @ as %40"),
        ("postgres://u:hunter2%zz@h/d", "% as %25"),
        ("postgres://u:hunter2%+1@h/d", "% as %25"),
        ("postgres://u:hunter2%ff@h/d", "not UTF-8"),
        ("postgres://u:hunter2@/d", "the host is missing"),
        ("postgres://u:hunter2@h:x/d", "port: expected a number"),
        ("postgres://u:hunter2@[::1/d", "host: expected [IPv6]:port"),
        ("postgres://h/d?password=x&hunter2=1", "unknown parameter"),
        ("postgres://u:hunter2@h/d?sslmode=prefer", "sslmode"),
        ("postgres://u:hunter2@h/d?sslmode=hunter2", "verify-full"),
        ("postgres://u:hunter2@h/d?target_session_attrs=read-only", "read-write"),
        ("postgres://u:hunter2@h/d?sslcert=/a", "belong together"),
        ("host=h password='hunter2", "in single quotes"),
        ("host=a,b port=1,2,3 password=hunter2", "one for each host"),
        ("host=a hostaddr=1.1.1.1,1.1.1.2 password=hunter2", "as many addresses"),
    ] {
        let refusal = expect_parse_error(text);
        assert!(refusal.contains(says), "{text}: {refusal}");
        assert!(!refusal.contains("hunter2"), "{refusal}");
    }
    let mut tls = TlsConfig::default();
    tls.ca_file = Some("/b".into());
    let both = Address::parse("host=a sslrootcert=/a", &tls).map(|_| ());
    assert!(both.unwrap_err().to_string().contains("differ"));
}

fn parse_with(text: &str, variables: &[(&str, &str)]) -> Result<Address> {
    let find = |name: &str| variables.iter().find(|one| one.0 == name).map(|one| one.1.to_owned());
    Address::parse_in(&Secret::new(text), &TlsConfig::default(), &find)
}

/// Returns `user|password|hosts|database|sslmode`.
fn summarise(address: &Address) -> String {
    let Place { config, tls, .. } = &address.places[0];
    let hosts = Vec::from_iter(address.places.iter().map(|place| &*place.name)).join(",");
    let password = String::from_utf8_lossy(config.get_password().unwrap_or_default());
    let [user, database] = [config.get_user(), config.get_dbname()].map(Option::unwrap_or_default);
    format!("{user}|{password}|{hosts}|{database}|{tls:?}")
}

#[test]
fn the_strings_of_other_drivers_lead_to_the_same_database() {
    for (text, ignored) in [
        ("postgresql://u:p@h:1/d?schema=public&pgbouncer=true", "schema, pgbouncer"),
        ("postgres://u:p@h:1/d?connection_limit=1&supa=base-pooler.x", "connection_limit, supa"),
        ("postgresql+psycopg://u:p@h:1/d?gssencmode=disable", "gssencmode"),
        ("postgis://u:p@h/d?port=1&pool=5&encoding=unicode", "pool, encoding"),
        ("jdbc:postgresql://h:1/d?user=u&password=p&ssl=true&currentSchema=a", "currentSchema"),
        ("Host=h;Port=1;Database=d;Username=u;Password=p;Maximum Pool Size=9", "Maximum Pool Size"),
        ("User Id = u; PWD = 'p' ; Server=h:1; Database=d; Ssl Mode=VerifyFull;", ""),
        ("host=h; port=1; database=d; username=u; password=p", ""),
        ("host=h port=1 dbname=d user=u password=p client_encoding=utf8", "client_encoding"),
        (" \"postgres://u:p@h:1/d\"\r\n", ""),
        ("psql 'postgresql://u:p@h:1/d?channel_binding=require'", ""),
        ("'Host=h:1;DB=d;UID=u;PWD=p;Trust Server Certificate=true'", "Trust Server Certificate"),
    ] {
        let address = parse(text);
        assert_eq!(summarise(&address), "u|p|h:1|d|VerifyFull", "{text}");
        let note = address.notes().first().and_then(|note| note.rsplit(": ").next());
        assert_eq!(note.unwrap_or_default(), ignored, "{text}");
    }
}

#[test]
fn each_form_keeps_its_own_escapes_and_hosts() {
    for (text, start) in [
        ("postgres://a@b.com:p+q@h/d", "a@b.com|p+q|h:5432|"),
        ("jdbc:postgresql://h/d?user=a@b&password=p+q%2B@", "a@b|p q+@|h:5432|"),
        ("Host=h;Password=\"a;\"\"b'\"", "|a;\"b'|h:5432|"),
        ("Host=h;Password={é}=://%41", "|{é}=://%41|h:5432|"),
        ("password=a;Port=1 host=h", "|a;Port=1|h:5432|"),
        ("host=::1 password=a;", "|a;|[::1]:5432|"),
        ("Host=a:1, b,[::1]:3;Port=2", "||a:1,b:2,[::1]:3|"),
        ("postgresql+psycopg2://u@/d?host=a:1&host=b:2", "u||a:1,b:2|"),
        ("postgres://u@/d?host=/cloudsql/p:r:i", "u||/cloudsql/p:r:i|"),
        ("postgres://u@localhost/d?host=/cloudsql/p:r:i", "u||localhost:5432,/cloudsql/p:r:i|"),
        ("postgresql+pg8000://u@/d?unix_sock=/sql/p:r:i/.s.PGSQL.5432", "u||/sql/p:r:i|"),
    ] {
        let found = summarise(&parse(text));
        assert!(found.starts_with(start), "{text}: {found}");
    }
}

#[test]
fn no_switch_weakens_tls_below_what_the_string_says() {
    for (query, mode) in [
        ("ssl=true", TlsMode::VerifyFull),
        ("ssl", TlsMode::VerifyFull),
        ("ssl=false&sslmode=verify-full", TlsMode::VerifyFull),
        ("sslmode=verify-full&sslaccept=accept_invalid_certs", TlsMode::VerifyFull),
        ("sslmode=require&sslaccept=strict", TlsMode::VerifyFull),
        ("ssl=true&sslfactory=org.postgresql.ssl.NonValidatingFactory", TlsMode::Require),
        ("sslmode=no-verify", TlsMode::Require),
        ("ssl=require", TlsMode::Require),
    ] {
        assert_eq!(parse(&format!("postgres://localhost?{query}")).places[0].tls, mode, "{query}");
    }
}

#[test]
fn a_parameter_that_cannot_be_followed_is_named_unless_it_may_be_a_password() {
    for (text, says) in [
        ("postgres://u:hunter2@h?sslmod=hunter2", "unknown parameter \"sslmod\""),
        ("Host=h;Pasword=hunter2", "unknown parameter \"Pasword\""),
        ("Host=h;PWD=a;hunter2=b", "after the password"),
        ("Host=h;PWD=a;Port=1;hunter2=b", "after the password"),
        ("Host=h;Port=;Password=;hunter2=b", "after the password"),
        ("host=h password=a max=1 hunter2=b", "after the password"),
        ("postgres://u@h?password=a&ssl&hunter2=b", "after the password"),
        ("postgres://u:a@h?sslmod=a&password=hunter2", "unknown parameter \"sslmod\""),
        ("Host=h;Port=;Prt=1;Password=hunter2", "unknown parameter \"Prt\""),
        ("Host=h;Password=a;hunter2", "in single quotes"),
        ("Host=h Password=hunter2;Port=1", "in single quotes"),
        ("Host=h;Password='a'hunter2=1", "in single quotes"),
        ("hunter2==", "at the start"),
        ("postgres://u:1?hunter2=a@h", "write @ as %40"),
        ("postgres://h?ssl=false", "allow_plain"),
        ("postgres://h?sslmode=require&ssl=verify-full", "different modes"),
        ("postgres://localhost?ssl=true&sslmode=disable", "remove one"),
        ("postgres://h?gssencmode=require", "gssencmode is not supported"),
        ("postgres://h?sslcrl=/a", "sslcrl is not supported"),
        ("postgres://h?sslpassword=hunter2", "sslpassword is not supported"),
        ("jdbc:postgresql:///d?cloudSqlInstance=p:r:i", "Auth Proxy"),
    ] {
        let refusal = expect_parse_error(text);
        assert!(refusal.contains(says) && !refusal.contains("hunter2"), "{text}: {refusal}");
    }
}

#[test]
fn variables_fill_in_only_a_string_without_a_host() {
    let variables = [
        ("PGHOST", "e"),
        ("PGPORT", "7"),
        ("PGUSER", "eu"),
        ("PGDATABASE", "ed"),
        ("PGSSLMODE", "require"),
    ];
    let read = |text| parse_with(text, &variables).unwrap();
    assert_eq!(summarise(&read("postgres://")), "eu||e:7|ed|Require");
    assert_eq!(summarise(&read("postgres://u@:1/d?ssl=true")), "u||e:1|d|VerifyFull");
    let named = read("postgres://h");
    assert_eq!(summarise(&named), "||h:5432||VerifyFull");
    assert!(named.notes()[0].contains("PGPORT, PGDATABASE, PGUSER, PGSSLMODE"));
    assert!(parse_with("postgres://", &[("PGHOST", "e"), ("PGSSLMODE", "disable")]).is_err());
}
