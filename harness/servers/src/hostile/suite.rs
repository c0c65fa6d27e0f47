//! Runs a client against every attack of its protocol.
//!
//! Invariant: no case passes before the client has reached the attack, however slow the machine is.

use std::time::Duration;

use super::attack::Attack;
use super::peer::Peer;
use super::protocol::Protocol;

/// A case is repeated with the next timeout if the client gave up before the attack began.
const TIMEOUTS_MS: [u64; 4] = [150, 600, 2_400, 10_000];

/// One variant of one attack.
pub struct Case<'a> {
    /// The server to connect to.
    pub peer: &'a Peer,
    /// What the server does.
    pub attack: Attack,
    /// How long the client should wait for the server.
    pub timeout: Duration,
}

impl Case<'_> {
    /// Returns `tls` if the client must ask for TLS in this case, else `plain`.
    pub fn choose<T>(&self, plain: T, tls: T) -> T {
        if self.attack == Attack::WrongCertificate { tls } else { plain }
    }

    /// Returns the server's URL with one of the two schemes.
    pub fn format_url(&self, plain: &str, tls: &str) -> String {
        format!("{}://127.0.0.1:{}", self.choose(plain, tls), self.peer.port())
    }
}

/// Calls `client` for each case. It should make one call to the peer and check the result.
///
/// # Panics
/// If the client never reaches an attack, or accepts the wrong certificate.
pub async fn run_suite(protocol: Protocol, client: impl AsyncFn(&Case<'_>)) {
    for attack in Attack::ALL {
        for (variant, script) in protocol.scripts(attack).into_iter().enumerate() {
            eprintln!("{}, variant {variant}", attack.name());
            let peer = Peer::start_with_script(script).expect("the peer starts");
            let mut timeouts = TIMEOUTS_MS.into_iter().map(Duration::from_millis);
            while peer.attacks() == 0 {
                let timeout = timeouts.next().expect("the client reaches the attack");
                client(&Case { peer: &peer, attack, timeout }).await;
            }
            assert!(!peer.is_trusted(), "the client accepted the wrong certificate");
        }
    }
}
