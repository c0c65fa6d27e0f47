//! Each feature that signs in reaches a token service over TLS, and knows a refusal from an outage.
//!
//! `POSTRIDER_SIGN_IN_PROGRAMS` names a folder with one build of the program for each feature.
#![cfg(all(feature = "auth-aws", feature = "cosmos-entra"))]
#![cfg(all(feature = "servicebus-entra", feature = "sqlserver-entra"))]
#![expect(clippy::unwrap_used, reason = "in a test, a panic is the report")]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use postrider_servers::cosmos::Cosmos;
use postrider_servers::tokens::{CLIENT_SECRET, Mode, REFUSAL, TokenService};
use postrider_servicebus_emulator::{Config, Emulator, Entity};

/// Signs in during a refusal, an outage and normal service. Returns the last output and request.
fn sign_in(feature: &str, address: Option<&str>, unset: &[&str]) -> (String, String) {
    let service = TokenService::start(Duration::from_secs(3_600)).unwrap();
    let mut command = Command::new(match std::env::var_os("POSTRIDER_SIGN_IN_PROGRAMS") {
        Some(folder) => Path::new(&folder).join(feature),
        None => env!("CARGO_BIN_EXE_postrider-sign-in").into(),
    });
    command.args([feature, CLIENT_SECRET, address.unwrap_or(&service.url())]);
    let variables = service.entra_env().into_iter().chain(service.aws_env());
    command.env_clear().envs(variables.filter(|(name, _)| !unset.contains(name)));
    let [refusal, outage, normal] = [Mode::Refuse, Mode::Outage, Mode::Issue].map(|mode| {
        service.set_mode(mode);
        let output = command.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!text.contains(CLIENT_SECRET) && !service.is_valid(&text), "{text}");
        text
    });
    assert!(refusal.contains("token.refused") && refusal.contains(REFUSAL), "{feature}: {refusal}");
    assert_eq!(refusal.starts_with("Permanent"), feature != "servicebus-entra", "{refusal}");
    assert!(outage.contains("token.unavailable") && !outage.starts_with("Permanent"), "{outage}");
    (normal, service.last_request())
}

#[test]
#[ignore = "needs: tools"]
fn each_source_of_tokens_is_reached() {
    for (feature, unset, asked) in [
        ("auth-aws", &[][..], "Action=AssumeRoleWithWebIdentity"),
        ("auth-aws", &["AWS_ROLE_ARN"], "GET /container"),
        ("auth-entra", &[], "%2Fossrdbms-aad.database.windows.net%2F.default"),
        ("auth-oauth", &[], "authorization: Basic "),
        ("sqlserver-entra", &[], "%2Fdatabase.windows.net%2F.default"),
    ] {
        let (output, request) = sign_in(feature, None, unset);
        assert!(output == "signed in\n" && request.contains(asked), "{output}{request}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs: tools"]
async fn service_bus_signs_in() {
    let names = Config::default().with_queue("orders", Entity::default());
    let bus = Emulator::start(names).await.unwrap();
    let with_key = bus.connection_string();
    let address = Vec::from_iter(with_key.split(';').filter(|part| !part.starts_with("Shared")));
    assert_eq!(sign_in("servicebus-entra", Some(&address.join(";")), &[]).0, "signed in\n");
}

/// The emulator refuses every token, so the login fails only after Entra ID has given one.
#[test]
#[ignore = "needs: cosmos"]
fn cosmos_signs_in() {
    let account = Cosmos::start().unwrap();
    let (output, request) = sign_in("cosmos-entra", Some(account.endpoint()), &[]);
    assert!(output.contains("net.login") && request.contains("cosmos.azure.com"), "{output}");
}
