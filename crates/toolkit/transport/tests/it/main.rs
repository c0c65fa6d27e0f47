//! The sources of tokens, against a token service on loopback, real files and real programs.
#![cfg(feature = "entra")]
#![expect(clippy::unwrap_used, reason = "in a test, a panic is the report")]

use std::time::Duration;

use postrider_core::codes::{TOKEN_REFUSED, TOKEN_UNAVAILABLE};
use postrider_core::{ErrorKind, Result, Secret};
use postrider_servers::tokens::{CLIENT_SECRET, Mode, REFUSAL, SUBJECT, TokenService};
use postrider_transport::{AccessToken, Audience, AuthConfig, AuthMethod, Credential};

const HOUR: Duration = Duration::from_secs(3_600);

fn read(settings: &str) -> AuthConfig {
    postrider_settings::from_toml(settings).unwrap()
}

fn for_store(config: &AuthConfig) -> Credential {
    let audience = Audience::Postgres { host: "db".into(), port: 5432, user: "app".into() };
    Credential::new(config, audience).unwrap().unwrap()
}

async fn run(words: &[&str]) -> Result<AccessToken> {
    let mut config = AuthConfig::new().auth(AuthMethod::TokenCommand);
    config.token_command = words.iter().map(|&word| word.to_owned()).collect();
    for_store(&config).token().await
}

#[tokio::test]
#[ignore = "needs: tools"]
async fn a_refusal_names_its_cause_and_an_outage_can_be_retried() {
    let service = TokenService::start(HOUR).unwrap();
    for config in [service.entra_settings(), service.oauth_settings()].map(|text| read(&text)) {
        let store = for_store(&config);
        let sink = Credential::new(&config, Audience::Kafka { host: "hub".into() });
        let sink = sink.unwrap().unwrap();
        service.set_mode(Mode::Refuse);
        for (credential, kind) in [(&store, ErrorKind::Permanent), (&sink, ErrorKind::Transient)] {
            let error = credential.token().await.unwrap_err();
            assert_eq!((error.kind(), error.code()), (kind, Some(TOKEN_REFUSED)));
            assert!(error.to_string().contains(REFUSAL), "{error}");
        }
        service.set_mode(Mode::Outage);
        let error = store.token().await.unwrap_err();
        assert_eq!((error.kind(), error.code()), (ErrorKind::Transient, Some(TOKEN_UNAVAILABLE)));
        service.set_mode(Mode::Issue);
        let token = store.token().await.unwrap();
        assert!(service.is_valid(token.secret().expose()));
        assert_eq!(token.object_id().as_deref(), Some(SUBJECT));
        assert_eq!(store.token().await.unwrap(), token);
        store.reject(&token);
        assert_ne!(store.token().await.unwrap(), token);
    }
}

#[tokio::test]
#[ignore = "needs: tools"]
async fn an_expired_token_is_not_returned_in_an_outage() {
    let lifetime = Duration::from_secs(2);
    let service = TokenService::start(lifetime).unwrap();
    let credential = for_store(&read(&service.oauth_settings()));
    credential.token().await.unwrap();
    service.set_mode(Mode::Outage);
    tokio::time::sleep(lifetime).await;
    assert_eq!(credential.token().await.unwrap_err().code(), Some(TOKEN_UNAVAILABLE));
}

#[tokio::test]
#[ignore = "needs: tools"]
async fn a_rotated_secret_reaches_a_service_that_wants_it_in_the_body() {
    let service = TokenService::start(HOUR).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    // The refusal happens to contain this secret.
    std::fs::write(&file, "disabled").unwrap();
    let config = read(&service.oauth_settings()).token_url(service.url() + "/body").scope("a b");
    let secret = Secret::new("disabled").with_file(file.path());
    let credential = for_store(&config.client_secret(secret));
    let error = credential.token().await.unwrap_err();
    assert!(error.to_string().contains("this client is <secret>"), "{error}");
    std::fs::write(&file, CLIENT_SECRET).unwrap();
    credential.token().await.unwrap();
    assert!(service.last_request().contains("grant_type=client_credentials&scope=a+b&"));
}

#[tokio::test]
#[ignore = "needs: tools"]
async fn an_untrusted_service_gets_no_secret() {
    let service = TokenService::start(HOUR).unwrap();
    let other = TokenService::start(HOUR).unwrap();
    for settings in [service.entra_settings(), service.oauth_settings()] {
        let config = read(&settings).token_ca_file(other.ca_file());
        let error = for_store(&config).token().await.unwrap_err();
        assert!(error.to_string().contains("certificate"), "{error}");
    }
    assert_eq!(service.requests(), 0);
}

#[tokio::test]
async fn a_file_may_come_late_and_is_followed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("token");
    let credential = for_store(&read(&format!("auth = 'token-file'\ntoken_file = {path:?}")));
    assert_eq!(credential.token().await.unwrap_err().code(), Some(TOKEN_UNAVAILABLE));
    std::fs::write(&path, "\u{feff}first \r\n").unwrap();
    let first = credential.token().await.unwrap();
    assert_eq!(first.secret().expose(), "first");
    std::fs::write(&path, r#"{"access_token": "second", "expires_in": "60"}"#).unwrap();
    let second = credential.next_token(&first).await;
    assert!(second.secret().expose() == "second" && second.expires_at().is_some());
}

#[tokio::test]
async fn a_command_runs_without_a_shell_and_its_failures_are_named() {
    assert_eq!(run(&["echo", "$HOME;*"]).await.unwrap().secret().expose(), "$HOME;*");
    let error = run(&["echo hunter2"]).await.unwrap_err().to_string();
    assert!(error.contains("each argument") && !error.contains("hunter2"), "{error}");
    for (script, code, words) in [
        ("echo hunter2; echo no hunter2 eyJa >&2; exit 1", TOKEN_REFUSED, "no <secret> <secret>"),
        ("echo later >&2; exit 75", TOKEN_UNAVAILABLE, "later"),
        ("echo hunter2; echo more", TOKEN_REFUSED, "one line"),
        ("true", TOKEN_REFUSED, "one line"),
        ("exec yes hunter2", TOKEN_REFUSED, "64 KiB"),
        ("echo a.eyJleHAiOjF9.hunter2", TOKEN_UNAVAILABLE, "has expired"),
    ] {
        let error = run(&["sh", "-c", script]).await.unwrap_err();
        assert_eq!(error.code(), Some(code), "{script}");
        assert!(error.chain().contains(words) && !error.chain().contains("hunter2"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_that_hangs_is_an_outage() {
    let error = run(&["sleep", "600"]).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("within 30s"), "{error}");
}
