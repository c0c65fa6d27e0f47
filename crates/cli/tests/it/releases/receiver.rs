//! A webhook receiver that keeps whole requests, with their headers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use postrider_servers::receiver;

use crate::harness::CLOSE;

#[derive(Clone)]
pub(super) struct Request {
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: String,
}

pub(super) struct Receiver {
    server: receiver::Receiver,
    accepted: Arc<Mutex<Vec<Request>>>,
}

impl Receiver {
    /// Starts a receiver that refuses, for good, each body with one of these words.
    pub(super) fn start(refused: &'static [&str]) -> Self {
        let accepted: Arc<Mutex<Vec<Request>>> = Arc::default();
        let list = Arc::clone(&accepted);
        let server = receiver::Receiver::start(move |request, connection| {
            let body = String::from_utf8(request.body).map_err(std::io::Error::other)?;
            if refused.iter().any(|word| body.contains(word)) {
                return connection.answer(422, CLOSE, b"");
            }
            let headers = request.headers.into_iter().collect();
            list.lock().expect("not poisoned").push(Request { headers, body });
            connection.answer(200, CLOSE, b"")
        });
        Self { server: server.expect("bound"), accepted }
    }

    /// Returns the table of a sink that sends to the path `/NAME`.
    pub(super) fn format_sink(&self, name: &str) -> String {
        format!(
            "[[sink]]\nkind = 'webhook'\nname = '{name}'\nurl = 'http://{}/{name}'\n\
             allow_private = true\nsigning_keys = ['whsec_{}']\n",
            self.server.address(),
            "a2tr".repeat(8)
        )
    }

    pub(super) fn list_accepted(&self) -> Vec<Request> {
        self.accepted.lock().expect("not poisoned").clone()
    }
}
