//! Logins with tokens that expire while orders are placed, on SQL and replication connections.

use std::sync::Arc;
use std::time::Duration;

use postrider_servers::postgres::{Options, Version};
use postrider_servers::tokens::{Mode, REFUSAL, TokenService};
use rustix::process::Signal;

use super::fixture::{CHANGES, FEED, Fixture, WAL};
use crate::harness::eventually;

const LIFETIME: Duration = Duration::from_secs(4);
const DISCONNECT: &str =
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'";

/// Starts a service whose newest token is the role's password, until it expires.
fn launch() -> (Fixture, TokenService) {
    let fixture = Fixture::launch(Options::new(Version::V15).password("other"));
    let service = TokenService::start(LIFETIME).expect("a token service");
    let server = Arc::downgrade(&fixture.server);
    service.on_issue(move |token: &str| {
        let Some(server) = server.upgrade() else { return };
        let sql = format!(
            "DO $$ BEGIN EXECUTE format('ALTER ROLE app PASSWORD %L VALID UNTIL %L', '{token}',
                clock_timestamp() + '{LIFETIME:?}'); END $$"
        );
        server.psql("postgres", &sql).expect("a new password");
    });
    (fixture, service)
}

/// One relay meets an expiry, an outage and a refusal, which the log must name by `cause`.
fn check_login(fixture: &Fixture, service: &TokenService, set_mode: impl Fn(Mode), cause: &str) {
    let relay = fixture.start_relay();
    let place_orders_until = |what: &str, is_done: &dyn Fn() -> bool| {
        eventually(what, || {
            fixture.place_order();
            std::thread::sleep(Duration::from_millis(100));
            is_done().then_some(())
        });
    };
    for (mode, says) in
        [(Mode::Issue, ""), (Mode::Outage, "token.unavailable"), (Mode::Refuse, cause)]
    {
        set_mode(mode);
        let token = service.issued().pop().expect("a token");
        place_orders_until("the token expires", &|| !service.is_valid(&token));
        let seen = relay.output().len();
        place_orders_until(says, &|| {
            fixture.run_sql(DISCONNECT);
            relay.output()[seen..].contains(says)
        });
        set_mode(Mode::Issue);
        fixture.place_order();
        fixture.wait_for_all_orders();
    }
    let log = relay.output();
    assert!(service.issued().iter().all(|token| !log.contains(token)));
    relay.send_signal(Signal::TERM);
    assert_eq!(relay.wait_for_exit(), Some(0));
}

/// The same where another program renews the file `token`, empties it, or writes a wrong one.
fn check_renewed_file(kind: &str, keys: &str, cause: &str) {
    let (fixture, service) = launch();
    fixture.configure(kind, fixture.server.port(), keys);
    let write = |token: &str| {
        fixture.home.write("new", token);
        std::fs::rename(fixture.home.path("new"), fixture.home.path("token")).expect("renamed");
    };
    // The first token has no expiry, so that a slow start cannot meet a renewal.
    fixture.run_sql("ALTER ROLE app PASSWORD 'first'");
    write("first");
    let (sender, modes) = std::sync::mpsc::sync_channel(0);
    let service = &service;
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut next = modes.recv().ok();
            while let Some(mode) = next {
                match mode {
                    Mode::Issue => write(&service.issue()),
                    Mode::Outage => write(""),
                    Mode::Refuse => write("wrong"),
                }
                next = match modes.recv_timeout(LIFETIME / 2) {
                    Err(std::sync::mpsc::RecvTimeoutError::Timeout) => Some(mode),
                    other => other.ok(),
                };
            }
        });
        // The second message is taken when the first has had its effect.
        let set_mode = move |mode| (0..2).for_each(|_| sender.send(mode).expect("it listens"));
        check_login(&fixture, service, set_mode, cause);
    });
}

#[test]
#[ignore = "needs: postgres"]
fn a_refused_token_and_a_password_beside_it_are_named() {
    let fixture = Fixture::launch(Options::new(Version::V15).password("other"));
    fixture.home.write("token", "t0ken");
    let keys = "auth = 'token-file'\ntoken_file = 'token'";
    fixture.configure(FEED, fixture.server.port(), keys);
    let said = fixture.run(&["init"], 3);
    assert!(said.contains("the server refused the token") && !said.contains("t0ken"), "{said}");
    fixture.configure(FEED, fixture.server.port(), &format!("{keys}\npassword = 'p'"));
    assert!(fixture.run(&["init"], 2).contains("a token replaces the password"));
}

#[test]
#[cfg(feature = "entra")]
#[ignore = "slow, needs: postgres"]
fn a_relay_outlasts_the_tokens_of_entra_id() {
    let (fixture, service) = launch();
    fixture.configure(WAL, fixture.server.port(), &service.entra_settings());
    check_login(&fixture, &service, |mode| service.set_mode(mode), REFUSAL);
}

/// The relay signs this password itself, so only a gateway can check it.
#[test]
#[cfg(feature = "aws")]
#[ignore = "slow, needs: postgres"]
fn a_relay_outlasts_the_tokens_of_aws_iam() {
    let mut fixture = Fixture::launch(Options::new(Version::V15));
    let service = Arc::new(TokenService::start(LIFETIME).expect("a token service"));
    let judge = Arc::clone(&service);
    let port = super::start_gateway(fixture.server.port(), move |_, password| {
        let is_right = password.contains("DBUser=app") && judge.is_valid(password);
        (!is_right).then_some(("28000", "PAM authentication failed"))
    });
    fixture.variables = service.aws_env();
    fixture.configure(CHANGES, port, &service.aws_settings());
    check_login(&fixture, &service, |mode| service.set_mode(mode), REFUSAL);
}

#[test]
#[ignore = "needs: postgres"]
fn a_relay_outlasts_the_tokens_of_a_file() {
    let keys = "auth = 'token-file'\ntoken_file = 'token'";
    check_renewed_file(CHANGES, keys, "the server refused the token");
    check_renewed_file(WAL, keys, "the server refused the token");
}

#[test]
#[ignore = "slow, needs: postgres"]
fn a_relay_outlasts_the_tokens_of_a_command() {
    let script = format!(
        "case $(cat token) in wrong) echo \"{REFUSAL}\" >&2; exit 1;; \"\") exit 75;; esac; \
         cat token"
    );
    let keys = format!("auth = 'token-command'\ntoken_command = ['sh', '-c', {script:?}]");
    check_renewed_file(FEED, &keys, REFUSAL);
}
