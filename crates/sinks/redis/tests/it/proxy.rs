//! The frames of Redis for the fault proxy, which refuses an event by changing its stream.

use postrider_conformance::sink::ReceiverFault;
use postrider_core::EventId;
use postrider_servers::fault_proxy::{Action, FaultProxy, Faults, Protocol};
use postrider_servers::redis::Redis as Server;

pub(crate) fn start_proxy(server: &Server) -> FaultProxy<Plan> {
    FaultProxy::start(server.address()).expect("a proxy")
}

#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) faults: Faults<EventId, ReceiverFault>,
    /// Calls with events that have passed.
    pub(crate) calls: usize,
    /// Hides the cluster as Azure's Enterprise policy does, and takes no script without a key, like
    /// ElastiCache Serverless.
    pub(crate) is_managed: bool,
}

#[derive(Default)]
pub(crate) struct Session {
    commands: usize,
    answers: usize,
    /// The numbers of the commands whose answers cut the connection.
    lost: Vec<usize>,
}

/// Returns the length of the first value and the texts in it, once the value is complete.
fn parse_value(bytes: &[u8]) -> Option<(usize, Vec<&[u8]>)> {
    let mut texts = Vec::new();
    let mut at = 0;
    let mut pending = 1;
    while pending > 0 {
        pending -= 1;
        let rest = bytes.get(at..)?;
        let line = &rest[..=rest.iter().position(|byte| *byte == b'\n')?];
        at += line.len();
        // A null has the count -1.
        match (line[0], String::from_utf8_lossy(&line[1..]).trim_end().parse::<usize>()) {
            (b'*' | b'~' | b'>', Ok(count)) => pending += count,
            (b'%', Ok(count)) => pending += 2 * count,
            (b'$' | b'=', Ok(length)) => {
                texts.push(bytes.get(at..at + length)?);
                at += length + 2;
            }
            _ => {}
        }
    }
    Some((at, texts))
}

/// Returns the words of a call of the script.
fn parse_call(command: &[u8]) -> Option<Vec<&[u8]>> {
    parse_value(command).map(|(_, texts)| texts).filter(|texts| texts[0] == b"EVALSHA")
}

/// Returns the seen key of each event in a call.
fn list_seen_keys<'a>(call: &[&'a [u8]]) -> Vec<&'a [u8]> {
    // The keys with which the sink looks for shards end with their hash tag, and not with an id.
    let is_seen_key = |text: &&[u8]| text.starts_with(b"postrider:seen:") && !text.ends_with(b"}");
    call.iter().copied().filter(is_seen_key).collect()
}

/// The same call, with the stream of an event replaced by one that does not exist.
fn misroute_event(mut call: Vec<&[u8]>, event: usize) -> Vec<u8> {
    // After the command, the script's name and the number of keys come streams and seen keys.
    call[3 + 2 * event] = b"nowhere";
    redis::cmd("EVALSHA").arg(&call[1..]).get_packed_command()
}

impl Protocol for Plan {
    const SCHEME: &str = "redis";
    type Session = Session;

    fn measure_frame(bytes: &[u8]) -> Option<usize> {
        parse_value(bytes).map(|(length, _)| length)
    }

    fn can_hold(&mut self, request: &[u8]) -> bool {
        parse_call(request).is_some_and(|call| !list_seen_keys(&call).is_empty())
    }

    fn handle_request(&mut self, session: &mut Session, request: Vec<u8>) -> Action {
        session.commands += 1;
        let Some(call) = parse_call(&request) else { return Action::Pass(request) };
        if self.is_managed && call[2] == b"0" {
            return Action::Cut;
        }
        let seen = list_seen_keys(&call);
        if seen.is_empty() {
            return Action::Pass(request);
        }
        self.calls += 1;
        match self.faults.take(&seen.concat()) {
            None => {}
            Some((ReceiverFault::LosingConfirms, _)) => session.lost.push(session.commands),
            Some((ReceiverFault::Refusing, poisoned)) => {
                let id = poisoned.map(EventId::to_string).unwrap_or_default();
                let event = seen.iter().position(|key| key.ends_with(id.as_bytes()));
                return Action::Pass(misroute_event(call, event.expect("it is in the call")));
            }
            Some(_) => return Action::Cut,
        }
        Action::Pass(request)
    }

    fn handle_response(&mut self, session: &mut Session, mut response: Vec<u8>) -> Action {
        if self.is_managed {
            let text = String::from_utf8_lossy(&response);
            response = text.replace("$7\r\ncluster", "$10\r\nstandalone").into_bytes();
        }
        // A push message answers no command.
        session.answers += usize::from(!response.starts_with(b">"));
        if session.lost.contains(&session.answers) { Action::Cut } else { Action::Pass(response) }
    }
}
