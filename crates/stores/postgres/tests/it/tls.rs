//! TLS against a server with a certificate of a private authority.
//!
//! Invariant: nothing but a named `require` or `disable` lets a stranger's certificate pass.

use std::path::Path;
use std::process::Command;

use postrider_core::{ErrorKind, Secret};
use postrider_servers::postgres::{Options, Server, Shutdown, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore, TlsConfig};
use tempfile::TempDir;

use crate::connections::{expect_open_error, open, query_text};

const ENCRYPTED: &str = "select ssl::text from pg_stat_ssl where pid = pg_backend_pid()";

fn launch() -> Server {
    Options::new(Version::V15).tls().password("s3cret").launch().expect("a server")
}

fn ca_path(server: &Server) -> String {
    let file = server.certificate_authority().expect("started with TLS");
    file.to_str().expect("a path of ASCII").to_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn each_mode_takes_what_it_says_and_nothing_else() {
    let server = launch();
    let stranger = launch();
    let database = server.create_database().expect("a database");
    let port = server.port();
    let name = database.name();
    let known = format!("sslrootcert={}", ca_path(&server));
    let strange = format!("sslrootcert={}", ca_path(&stranger));
    let near = format!("postgres://postgres:s3cret@127.0.0.1:{port}/{name}");
    // The certificate is for localhost and 127.0.0.1.
    let far = format!("postgres://postgres:s3cret@db.example:{port}/{name}?hostaddr=127.0.0.1");
    for (url, encrypted) in [
        (near.clone(), "false"),
        (format!("{near}?{known}"), "true"),
        (format!("{near}?{known}&sslmode=verify-full"), "true"),
        (format!("{near}?{known}&channel_binding=require"), "true"),
        (format!("{near}?{known}&sslmode=verify-ca"), "true"),
        (format!("{far}&{known}&sslmode=verify-ca"), "true"),
        (format!("{far}&{known}&sslmode=require"), "true"),
        (format!("{far}&sslmode=require"), "true"),
        (format!("{far}&sslmode=disable"), "false"),
        (near.replace("127.0.0.1", "localhost") + "?sslmode=verify-full&" + &known, "true"),
    ] {
        let store = open(&url).await;
        let found = query_text(&store, ENCRYPTED).await.expect("connected");
        assert_eq!(found, encrypted, "{url}");
    }
    for (url, says) in [
        (format!("{near}?sslmode=verify-full"), "ca_file"),
        (format!("{near}?sslmode=verify-ca"), "ca_file"),
        (format!("{near}?{strange}"), "ca_file"),
        (format!("{near}?{strange}&sslmode=require"), "ca_file"),
        (format!("{far}&{known}"), "for another name"),
        (format!("{far}&{known}&sslmode=verify-full"), "for another name"),
        (format!("{far}&{strange}&sslmode=verify-ca"), "ca_file"),
        (format!("{far}&sslmode=verify-full"), "ca_file"),
        (format!("{near}?channel_binding=require"), "lacks a feature that the url requires"),
        (format!("{near}?sslrootcert=/no/such.pem"), "/no/such.pem"),
        (format!("{near}?sslrootcert=/dev/null"), "/dev/null"),
    ] {
        let error = expect_open_error(PostgresConfig::new(&url)).await;
        assert_eq!(error.kind(), ErrorKind::Permanent, "{url}: {error:?}");
        assert!(error.to_string().contains(says), "{url}: {error:?}");
        assert!(!error.chain().contains("s3cret"), "{error:?}");
    }
    let file = ca_path(&server);
    let store = PostgresStore::open(PostgresConfig::new(&near).tls(TlsConfig::new().ca_file(file)))
        .await
        .expect("open");
    assert_eq!(query_text(&store, ENCRYPTED).await.expect("connected"), "true");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_server_without_tls_is_not_talked_to_in_plain_text() {
    let server = Options::new(Version::V18).launch().expect("a server");
    let url = format!("{}?sslmode=require", server.url("postgres", "postgres"));
    let error = expect_open_error(PostgresConfig::new(&url)).await;
    assert_eq!(error.kind(), ErrorKind::Permanent);
    assert!(error.to_string().contains("offers no TLS"), "{error:?}");
}

/// Runs `openssl` in a folder.
fn run_openssl(folder: &Path, arguments: &str) {
    let mut command = Command::new("openssl");
    let output = command.args(arguments.split(' ')).current_dir(folder).output().expect("openssl");
    assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
}

const KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";

/// An authority in a folder of its own.
fn create_ca() -> TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    let subject = "-subj /CN=authority -addext keyUsage=critical,keyCertSign";
    run_openssl(
        folder.path(),
        &format!("req -x509 -days 2 {subject} {KEY} -keyout ca.key -out ca.crt"),
    );
    folder
}

/// A certificate by it, `name.crt` and `name.key`.
fn create_certificate(folder: &Path, name: &str, days: i32) {
    let request = format!("req -new -subj /CN={name} {KEY} -keyout {name}.key -out {name}.csr");
    run_openssl(folder, &request);
    std::fs::write(folder.join("ext"), "subjectAltName=DNS:localhost,IP:127.0.0.1").expect("write");
    run_openssl(
        folder,
        &format!(
            "x509 -req -in {name}.csr -CA ca.crt -CAkey ca.key -CAcreateserial -extfile ext \
             -days {days} -out {name}.crt"
        ),
    );
}

/// Puts files over the server's own, whose owner and rights stay.
fn replace(server: &Server, files: &[(&Path, &str)]) {
    for (file, name) in files {
        let text = std::fs::read(file).expect("read");
        std::fs::write(server.data().join(name), text).expect("write");
    }
    server.restart(Shutdown::Fast).expect("restart");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_expired_certificate_is_refused() {
    let server = launch();
    let folder = create_ca();
    create_certificate(folder.path(), "server", -1);
    let certificate = folder.path().join("server.crt");
    let key = folder.path().join("server.key");
    replace(&server, &[(&certificate, "server.crt"), (&key, "server.key")]);
    let url = server.url("postgres", "postgres");
    let options =
        PostgresConfig::new(url).tls(TlsConfig::new().ca_file(folder.path().join("ca.crt")));
    let error = expect_open_error(options).await;
    assert_eq!(error.kind(), ErrorKind::Permanent);
    assert!(error.to_string().contains("has expired"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_client_certificate_is_the_login() {
    let server = launch();
    let folder = create_ca();
    create_certificate(folder.path(), "postgres", 2);
    let hba = folder.path().join("hba");
    std::fs::write(&hba, "hostssl all all 127.0.0.1/32 cert\n").expect("write");
    let authority_of_clients = folder.path().join("ca.crt");
    server.psql("postgres", "alter system set ssl_ca_file = 'clients.crt'").expect("psql");
    replace(&server, &[(&hba, "pg_hba.conf"), (&authority_of_clients, "clients.crt")]);
    let port = server.port();
    let url = format!("postgres://postgres@127.0.0.1:{port}/postgres");
    let known = ca_path(&server);
    let place = folder.path().display();
    let with = format!("{url}?sslcert={place}/postgres.crt&sslkey={place}/postgres.key");
    let options = |url: &str| PostgresConfig::new(url).tls(TlsConfig::new().ca_file(&known));
    let store = PostgresStore::open(options(&with)).await.expect("open");
    assert_eq!(query_text(&store, ENCRYPTED).await.expect("connected"), "true");
    let error = expect_open_error(options(&url)).await;
    assert_eq!(error.kind(), ErrorKind::Permanent, "{error:?}");
    let error = expect_open_error(options(&with.replace("postgres.key", "none.key"))).await;
    assert!(error.to_string().contains("client_key_file: "), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn new_connections_use_a_rotated_password_and_ca_file() {
    let server = launch();
    let folder = create_ca();
    let file = |name: &str| folder.path().join(name);
    let url = server.url("postgres", "postgres");
    std::fs::copy(ca_path(&server), file("trusted")).expect("copied");
    let config = PostgresConfig::new(Secret::new(&url).with_file(&file("url")))
        .tls(TlsConfig::new().ca_file(file("trusted")));
    let store = PostgresStore::open(config).await.expect("open");

    create_certificate(folder.path(), "server", 2);
    replace(&server, &[(&file("server.crt"), "server.crt"), (&file("server.key"), "server.key")]);
    server.psql("postgres", "ALTER ROLE postgres PASSWORD 'rotated'").expect("changed");
    let database = postrider_store_postgres::tables::Database(store);
    let connect = async || database.connections().connect_dedicated().await.map(drop);
    assert!(connect().await.expect_err("old authority").chain().contains("ca_file"));
    std::fs::copy(file("ca.crt"), file("trusted")).expect("copied");
    assert!(connect().await.expect_err("old password").chain().contains("password"));
    let url = url.replace("s3cret", "rotated");
    std::fs::write(file("url"), &url).expect("written");
    connect().await.expect("both are new");
    std::fs::write(file("url"), url + "?dbname=missing").expect("written");
    connect().await.expect("another database is ignored");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_certificate_of_an_old_form_is_accepted_or_its_flaw_is_named() {
    let server = launch();
    let folder = create_ca();
    let file = |name: &str| folder.path().join(name);
    let url = server.url("postgres", "postgres").replace("127.0.0.1", "localhost");
    let verified = format!("{url}?sslrootcert={}", file("ca.crt").display());
    let request = format!("req -new -subj /CN=localhost {KEY} -keyout s.key -out s.csr");
    run_openssl(folder.path(), &request);
    let issue = "req -in s.csr -CA ca.crt -CAkey ca.key -config /dev/null -out s.crt";
    // Before OpenSSL 3.2, a certificate without extensions has version 1 by itself.
    let help = Command::new("openssl").args(["req", "-help"]).output().expect("openssl");
    let help = String::from_utf8_lossy(&[help.stdout, help.stderr].concat()).into_owned();
    let version_1 = if help.contains("-x509v1") { " -x509v1" } else { "" };
    for (form, protocol, says) in [
        (version_1, "TLSv1.2", "is X.509 v1"),
        (version_1, "TLSv1.3", "is X.509 v1"),
        (" -addext basicConstraints=CA:FALSE", "TLSv1.3", "has no subjectAltName"),
        (" -addext basicConstraints=CA:TRUE", "TLSv1.3", "uses a CA certificate"),
    ] {
        run_openssl(folder.path(), &format!("{issue}{form}"));
        let limit = format!("ALTER SYSTEM SET ssl_max_protocol_version = '{protocol}'");
        server.psql("postgres", &limit).expect("psql");
        replace(&server, &[(&file("s.crt"), "server.crt"), (&file("s.key"), "server.key")]);
        let store = open(&format!("{url}?sslmode=require&channel_binding=require")).await;
        let used = query_text(&store, &ENCRYPTED.replace("ssl::text", "version")).await;
        assert_eq!(used.expect("connected"), protocol);
        let error = expect_open_error(PostgresConfig::new(&verified)).await;
        assert!(error.to_string().contains(says), "{error:?}");
    }
}
