//! Cosmos DB and Service Bus with tokens of Entra ID.
//!
//! The emulator takes only keys. So a gateway checks each token, and signs the request.

use std::io::{self, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use postrider_servers::tokens::{CLIENT_SECRET, Mode};
use postrider_servers::tokens::{TokenService, read_request};

use super::EACH;
use super::Fixture;
use crate::harness::{RunningProcess, eventually};

/// The gateway speaks HTTP/1.1 only.
const NO_HTTP2: [(&str, &str); 1] = [("AZURE_COSMOS_CONNECTION_POOL_IS_HTTP2_ALLOWED", "false")];

/// Starts the gateway, and writes a configuration with this identity for the source.
fn configure(fixture: &Fixture, service: &Arc<TokenService>, identity: &str) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let with_key = fixture.bus.connection_string();
    let bus = Vec::from_iter(with_key.split(';').filter(|part| !part.starts_with("Shared")));
    let text = format!(
        "[source]\nkind = 'cosmos'\nurl = 'http://{}/'\ndatabase = 'shop'\ncontainer = 'orders'\n\
         {identity}\n[[sink]]\nkind = 'servicebus'\nconnection_string = '{}'\nentity = 'orders'\n\
         {}[admin]\nlisten = 'off'\n[log]\nlevel = 'debug'",
        listener.local_addr().expect("bound"),
        bus.join(";"),
        TokenService::entra_identity(),
    );
    fixture.home.write("postrider.toml", text);
    let account = fixture.account.endpoint().split('/').nth(2).expect("an address").to_owned();
    let key = STANDARD.decode(fixture.account.key()).expect("base64");
    let service = Arc::downgrade(service);
    thread::spawn(move || {
        thread::scope(|scope| {
            for client in listener.incoming().flatten() {
                let is_valid = |head: &str| service.upgrade().is_some_and(|it| it.is_valid(head));
                let upstream = (account.as_str(), key.as_slice());
                scope.spawn(move || forward(&client, upstream, is_valid));
            }
        });
    });
}

fn forward(
    mut client: &TcpStream,
    (account, key): (&str, &[u8]),
    is_valid: impl Fn(&str) -> bool,
) -> io::Result<()> {
    let (mut head, body) = read_request(&mut BufReader::new(client))?;
    if is_valid(&head) {
        head = head.replace(find_header(&head, "authorization: "), &sign(&head, key));
    }
    let mut server = TcpStream::connect(account)?;
    let head = head.replacen("\r\n", "\r\nconnection: close\r\n", 1);
    server.write_all(&[head.as_bytes(), &body].concat())?;
    let mut answer = Vec::new();
    server.read_to_end(&mut answer)?;
    if head.starts_with("GET / ") {
        // The account names its regions' addresses. Both ports have five digits.
        let own = client.local_addr()?.to_string();
        answer = String::from_utf8_lossy(&answer).replace(account, &own).into_bytes();
    }
    client.write_all(&answer)
}

fn find_header<'a>(head: &'a str, start: &str) -> &'a str {
    head.lines().find_map(|line| line.strip_prefix(start)).expect(start)
}

fn sign(head: &str, key: &[u8]) -> String {
    let words = Vec::from_iter(head.splitn(3, [' ', '?']));
    let path = percent_encoding::percent_decode_str(words[1]).decode_utf8_lossy();
    let parts = Vec::from_iter(path.trim_matches('/').split('/'));
    let kind = parts[(parts.len() - 1) / 2 * 2];
    let link = parts[..parts.len() / 2 * 2].join("/");
    let [verb, date] = [words[0], find_header(head, "x-ms-date: ")].map(str::to_ascii_lowercase);
    let mut mac = Hmac::<sha2::Sha256>::new_from_slice(key).expect("any length");
    mac.update(format!("{verb}\n{kind}\n{link}\n{date}\n\n").as_bytes());
    format!("type=master&ver=1.0&sig={}", STANDARD.encode(mac.finalize().into_bytes()))
}

#[test]
#[ignore = "needs: cosmos"]
fn expiries_and_an_outage_of_entra_id_cost_no_event() {
    let fixture = Fixture::new(1);
    let service = Arc::new(TokenService::start(Duration::from_secs(4)).expect("started"));
    configure(&fixture, &service, &TokenService::entra_identity());
    let mut command = fixture.home.command(&["run"]);
    command.envs(service.entra_env()).envs(NO_HTTP2);
    let relay = RunningProcess::spawn(command);
    let mut rounds = 0;
    let mut write_until = |what, is_done: &dyn Fn() -> bool| {
        eventually(what, || {
            fixture.write(0, rounds);
            rounds += 1;
            thread::sleep(Duration::from_millis(200));
            is_done().then_some(())
        });
    };
    write_until("tokens expire", &|| service.issued().len() > 8 && fixture.count_ids() > 0);
    service.set_mode(Mode::Outage);
    let is_failure = |line: &str| {
        line.contains("token.unavailable")
            && !line.contains("token_renewal_failed")
            && !line.contains("servicebus:")
    };
    write_until("the store names the outage", &|| relay.output().lines().any(is_failure));
    service.set_mode(Mode::Issue);
    eventually("all arrive", || (fixture.count_ids() == rounds * EACH).then_some(()));
    let log = relay.output();
    assert!(!log.contains(CLIENT_SECRET) && !log.contains("eyJhbGci"));
}

#[test]
#[ignore = "slow, needs: cosmos"]
fn the_azure_cli_is_started_once_and_its_refusal_is_shown() {
    let fixture = Fixture::new(1);
    let home = &fixture.home;
    let service = Arc::new(TokenService::start(Duration::from_secs(3_600)).expect("started"));
    configure(&fixture, &service, "auth = 'entra'\ncredential = 'azure-cli'");
    let run_with = |script: &str| {
        home.write("az", format!("#!/bin/sh\n{script}"));
        std::fs::set_permissions(home.path("az"), PermissionsExt::from_mode(0o755))
            .expect("executable");
        let mut command = home.command(&["status"]);
        command.envs(service.entra_env()).envs(NO_HTTP2);
        command.env("PATH", home.path("")).output().expect("ran")
    };
    let refused = run_with("echo Please run az login >&2; exit 1");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("run az login"), "{refused:?}");
    let answer = serde_json::json!({
        "accessToken": service.issue(), "tokenType": "Bearer", "expires_on": u32::MAX,
    });
    let done = run_with(&format!("echo ran >> {:?}; echo '{answer}'", home.path("runs")));
    assert!(done.status.success(), "{done:?}");
    assert_eq!(home.read_lines("runs").lines().count(), 1);
}
