//! The frames of NATS for the fault proxy, and the answers that a server gives only in trouble.

use postrider_conformance::sink::ReceiverFault;
use postrider_core::EventId;
use postrider_servers::fault_proxy::{Action, Faults, Protocol};

#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) faults: Faults<EventId, ReceiverFault>,
}

#[derive(Default)]
pub(crate) struct Session {
    /// The id of the client's subscription for answers.
    inbox: String,
    /// The reply subjects whose answers cut the connection.
    lost: Vec<String>,
}

fn read_first_line(frame: &[u8]) -> Option<&str> {
    str::from_utf8(&frame[..=frame.iter().position(|byte| *byte == b'\n')?]).ok()
}

/// Returns the reply subject and the id of an event.
fn parse_event(frame: &[u8]) -> Option<(String, String)> {
    let words = Vec::from_iter(read_first_line(frame)?.split_whitespace());
    let ["HPUB", _, reply, _, _] = words[..] else { return None };
    let text = String::from_utf8_lossy(frame);
    let id = text.lines().find_map(|line| line.strip_prefix("Nats-Msg-Id: "))?;
    Some((reply.to_owned(), id.to_owned()))
}

impl Protocol for Plan {
    const SCHEME: &str = "nats";
    type Session = Session;

    fn measure_frame(bytes: &[u8]) -> Option<usize> {
        let line = read_first_line(bytes)?;
        match Vec::from_iter(line.split_whitespace())[..] {
            ["PUB" | "HPUB" | "MSG" | "HMSG", .., length] => {
                Some(line.len() + length.parse::<usize>().expect("a length") + 2)
            }
            _ => Some(line.len()),
        }
    }

    fn can_hold(&mut self, request: &[u8]) -> bool {
        parse_event(request).is_some()
    }

    fn handle_request(&mut self, session: &mut Session, request: Vec<u8>) -> Action {
        if let Some(rest) = read_first_line(&request).and_then(|line| line.strip_prefix("SUB ")) {
            session.inbox = rest.split_whitespace().last().unwrap_or_default().to_owned();
        }
        let Some((reply, id)) = parse_event(&request) else { return Action::Pass(request) };
        // Only its own id counts: an event also names the one before it.
        match self.faults.take(id.as_bytes()) {
            None => {}
            Some((ReceiverFault::LosingConfirms, _)) => session.lost.push(reply),
            Some((ReceiverFault::Refusing, _)) => {
                return Action::answer(forge_refusal(&reply, &session.inbox));
            }
            Some(_) => return Action::Cut,
        }
        Action::Pass(request)
    }

    fn handle_response(&mut self, session: &mut Session, response: Vec<u8>) -> Action {
        let subject = read_first_line(&response).and_then(|line| line.split(' ').nth(1));
        if session.lost.iter().any(|reply| Some(reply.as_str()) == subject) {
            return Action::Cut;
        }
        Action::Pass(response)
    }
}

/// A stream's own refusal of an event that is larger than it takes.
fn forge_refusal(reply: &str, inbox: &str) -> Vec<u8> {
    let error = r#"{"code":400,"err_code":10054,"description":"message size exceeds maximum"}"#;
    let body = format!(r#"{{"error":{error},"stream":"EVENTS","seq":0}}"#);
    format!("MSG {reply} {inbox} {}\r\n{body}\r\n", body.len()).into_bytes()
}
