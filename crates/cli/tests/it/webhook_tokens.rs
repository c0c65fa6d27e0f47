//! A webhook that logs in by OAuth. The sink's own crate is built without that feature.

use std::sync::OnceLock;
use std::sync::mpsc::channel;
use std::time::Duration;

use postrider_servers::receiver::Receiver;
use postrider_servers::tokens::TokenService;

use crate::harness::{DEADLINE, Home};

#[test]
fn a_webhook_gets_a_new_token_after_a_401() {
    let tokens = TokenService::start(Duration::from_secs(3_600)).unwrap();
    let (sender, accepted) = channel();
    let revoked = OnceLock::new();
    let receiver = Receiver::start(move |request, client| {
        let login = request.header("authorization").to_owned();
        if *revoked.get_or_init(|| login.clone()) == login {
            return client.answer(401, "", b"");
        }
        let _ = sender.send(login);
        client.answer(204, "", b"")
    });
    let receiver = receiver.unwrap();
    let home = Home::with_outbox();
    let config = format!(
        "source = {{ kind = 'sqlite', url = 'app.db' }}\nadmin.listen = 'off'\n[[sink]]\n\
         kind = 'webhook'\nurl = 'http://{}/'\nunsigned = true\nallow_private = true\n\
         from = 'oldest'\ntoken_parameters = {{ audience = 'https://api' }}\n{}",
        receiver.address(),
        tokens.oauth_settings()
    );
    home.write("postrider.toml", config);
    home.append(&[("a", "OrderPlaced")]);
    let relay = home.start(&["run"]);
    let login = accepted.recv_timeout(DEADLINE).unwrap_or_else(|_| panic!("{}", relay.output()));
    assert_eq!(login, format!("Bearer {}", tokens.issued().pop().unwrap()));
    assert!(tokens.last_request().contains("audience=https%3A%2F%2Fapi"));
    assert!(!tokens.is_valid(&relay.output()), "the log shows a token");
}
