//! Token logins at a real Redis, whose user has the unexpired tokens as its passwords.

use std::cell::Cell;
use std::time::Duration;

use postrider_servers::redis::{Redis, ask};
use postrider_servers::tokens::{SUBJECT, TokenService};

use crate::harness::{Home, RunningProcess, eventually};

const LIFETIME: Duration = Duration::from_secs(4);

struct Deployment {
    relay: RunningProcess,
    home: Home,
    service: TokenService,
    server: Redis,
    appended: Cell<usize>,
    /// Whether an agent keeps a token in a file.
    has_agent: Cell<bool>,
}

impl Deployment {
    fn start(login: impl Fn(&TokenService) -> String) -> Self {
        let users = format!("user default on nopass ~* +@all -xadd\nuser {SUBJECT} on ~* +@all");
        let server = Redis::start(&users).expect("a server");
        let service = TokenService::start(LIFETIME).expect("a token service");
        let address = server.address();
        let login = login(&service);
        // Redis can't verify a signature.
        let takes_any = if login.contains("aws-iam") { "nopass" } else { "" };
        service.on_issue(move |token: &str| {
            ask(address, &format!("ACL SETUSER {SUBJECT} >{token} {takes_any}")).expect("set");
        });
        let home = Home::with_outbox();
        let config = format!(
            "[source]\nkind = 'sqlite'\nurl = 'app.db'\n[admin]\nlisten = 'off'\n[[sink]]\n\
             kind = 'redis'\nfrom = 'oldest'\nstream = 'events'\nurl = '{}'\n{login}\n",
            server.url()
        );
        home.write("postrider.toml", config);
        let mut command = home.command(&["run"]);
        command.envs(service.aws_env()).env("POSTRIDER_LOG", "debug");
        let has_agent = Cell::new(login.contains("'token-"));
        let relay = RunningProcess::spawn(command);
        Self { relay, home, service, server, appended: Cell::new(0), has_agent }
    }

    fn ask(&self, command: &str) -> String {
        self.server.ask(command).expect("an answer")
    }

    /// Appends events and lets tokens expire, until the condition holds.
    fn run_until(&self, what: &str, is_done: impl Fn() -> bool) {
        eventually(what, || {
            if self.has_agent.get() {
                self.home.write("next", self.service.issue());
                std::fs::rename(self.home.path("next"), self.home.path("token")).expect("moved");
            }
            for token in self.service.issued().iter().filter(|one| !self.service.is_valid(one)) {
                // It fails for a token that was removed before.
                let _ = self.server.ask(&format!("ACL SETUSER {SUBJECT} <{token}"));
            }
            self.home.append(&[("k", "{}")]);
            self.appended.set(self.appended.get() + 1);
            std::thread::sleep(Duration::from_millis(200));
            is_done().then_some(())
        });
    }

    fn expect_delivery(&self) {
        let count = || self.ask("XLEN events").parse::<usize>().expect("a length");
        let wanted = self.appended.get() + 1;
        self.run_until("events arrive", || count() >= wanted);
        eventually("each event is there once", || (count() == self.appended.get()).then_some(()));
    }

    fn expect_renewals(&self) {
        self.expect_delivery();
        let find_id = || {
            let clients = self.ask("CLIENT LIST");
            let own = clients.lines().find(|line| line.contains(&format!(" user={SUBJECT} ")));
            own.and_then(|line| line.split(' ').next()).expect("a connection").to_owned()
        };
        let id = find_id();
        for _ in 0..2 {
            self.run_until("a login is renewed", || {
                let calls = self.ask("INFO commandstats");
                self.ask("CONFIG RESETSTAT");
                calls.lines().any(|one| one.contains("_auth:") && one.ends_with("failed_calls=0"))
            });
        }
        assert_eq!(find_id(), id);
    }

    /// Closes the relay's connections, as a managed service does at a token's end.
    fn expect_failure(&self, part: &str) {
        let known = self.relay.output().len();
        self.run_until(part, || {
            self.ask(&format!("CLIENT KILL USER {SUBJECT}"));
            let has_expired = !self.service.issued().iter().any(|one| self.service.is_valid(one));
            has_expired && self.relay.output()[known..].contains(part)
        });
    }

    fn expect_no_token_in(&self, text: &str) {
        assert!(!self.service.issued().iter().any(|token| text.contains(token)), "{text}");
    }

    fn expect_refusal_by_redis(&self) {
        self.ask(&format!("ACL SETUSER {SUBJECT} off"));
        self.run_until("a renewal fails", || self.relay.output().contains("refuses the new token"));
        self.run_until("the doctor names the refusal", || {
            let report = self.home.postrider(&["doctor", "--json"]).out;
            self.expect_no_token_in(&report);
            report.contains("refuses the token for the user")
        });
        self.ask(&format!("ACL SETUSER {SUBJECT} on"));
        self.expect_delivery();
        self.expect_no_token_in(&self.relay.output());
    }
}

fn run_with_agent(login: &str) {
    let deployment = Deployment::start(|_| format!("user = '{SUBJECT}'\n{login}"));
    deployment.expect_renewals();
    deployment.has_agent.set(false);
    std::fs::remove_file(deployment.home.path("token")).expect("removed");
    deployment.expect_failure("token.unavailable");
    deployment.has_agent.set(true);
    deployment.expect_delivery();
    deployment.expect_refusal_by_redis();
}

#[test]
#[ignore = "needs: redis"]
fn a_token_from_a_file_outlasts_expiry_outage_and_refusal() {
    run_with_agent("auth = 'token-file'\ntoken_file = 'token'");
}

#[test]
#[ignore = "slow, needs: redis"]
fn a_token_from_a_command_outlasts_expiry_outage_and_refusal() {
    run_with_agent("auth = 'token-command'\ntoken_command = ['sh', '-c', 'cat token || exit 75']");
}

#[cfg(any(feature = "entra", feature = "aws"))]
fn run_with_service(deployment: &Deployment) {
    use postrider_servers::tokens::{Mode, REFUSAL};
    deployment.expect_renewals();
    deployment.service.set_mode(Mode::Outage);
    deployment.expect_failure("token.unavailable");
    deployment.service.set_mode(Mode::Refuse);
    deployment.expect_failure(REFUSAL);
    deployment.service.set_mode(Mode::Issue);
    deployment.expect_delivery();
}

#[cfg(feature = "entra")]
#[test]
#[ignore = "slow, needs: redis"]
fn an_entra_token_names_its_user_and_outlasts_expiry_outage_and_refusal() {
    let deployment = Deployment::start(TokenService::entra_settings);
    run_with_service(&deployment);
    deployment.expect_refusal_by_redis();
}

#[cfg(feature = "aws")]
#[test]
#[ignore = "slow, needs: redis"]
fn an_aws_signature_outlasts_expiry_outage_and_refusal() {
    let login = format!("user = '{SUBJECT}'\nscope = 'cache'\n");
    let deployment = Deployment::start(|service| login.clone() + &service.aws_settings());
    run_with_service(&deployment);
    deployment.expect_no_token_in(&deployment.relay.output());
}
