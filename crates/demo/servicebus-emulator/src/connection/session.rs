//! One AMQP session: its windows, its links, and their unsettled deliveries.
//!
//! Invariant: no transfer frame is sent beyond the peer's window, and waiting transfer frames keep
//! their order.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use fe2o3_amqp_types::definitions::Handle;
use fe2o3_amqp_types::performatives::{Begin, Detach, End, Flow, Performative, Transfer};
use uuid::Uuid;

use super::ConnectionContext;
use super::link::{Link, Node, SessionHold};
use crate::refusal::{Refusal, condition};

/// The session's incoming window: how many transfer frames the peer may send before it gets a new
/// flow frame.
const INCOMING_WINDOW: u32 = 5_000;
/// The highest link handle. Handles start at 0, so a session has at most 4,096 links.
const HANDLE_MAX: u32 = 4_095;

/// A delivery that the peer has not settled.
#[derive(Debug)]
pub(super) struct UnsettledDelivery {
    pub handle: u32,
    pub key: String,
    pub token: Uuid,
}

/// One AMQP session, with its links and unsettled deliveries.
#[derive(Debug)]
pub(crate) struct Session {
    pub(super) channel: u16,
    pub(super) links: BTreeMap<u32, Link>,
    pub(super) unsettled: BTreeMap<u32, UnsettledDelivery>,
    pub(super) next_delivery_id: u32,
    next_incoming_id: u32,
    incoming_window: u32,
    next_outgoing_id: u32,
    peer_window: u32,
    waiting: VecDeque<(Transfer, Bytes)>,
    ended: bool,
}

impl Session {
    pub(super) fn begin(
        channel: u16,
        begin: &Begin,
        context: &mut ConnectionContext,
    ) -> Result<Self, Refusal> {
        let answer = Begin {
            remote_channel: Some(channel),
            next_outgoing_id: 0,
            incoming_window: INCOMING_WINDOW,
            outgoing_window: u32::MAX,
            handle_max: Handle(HANDLE_MAX),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        context.out.push_frame(channel, &answer, &[])?;
        Ok(Self {
            channel,
            links: BTreeMap::new(),
            unsettled: BTreeMap::new(),
            next_delivery_id: 0,
            next_incoming_id: begin.next_outgoing_id,
            incoming_window: INCOMING_WINDOW,
            next_outgoing_id: 0,
            peer_window: begin.incoming_window,
            waiting: VecDeque::new(),
            ended: false,
        })
    }

    pub(super) fn was_ended(&self) -> bool {
        self.ended
    }

    pub(super) fn handle(
        &mut self,
        performative: Performative,
        payload: Bytes,
        context: &mut ConnectionContext,
    ) -> Result<(), Refusal> {
        match performative {
            Performative::Attach(attach) => {
                if attach.handle.0 > HANDLE_MAX || self.links.contains_key(&attach.handle.0) {
                    let text = "The handle is in use, or above handle-max.";
                    return Err(Refusal::new(condition::HANDLE_IN_USE, text));
                }
                self.attach(attach, context)
            }
            Performative::Flow(flow) => self.handle_flow(&flow, context),
            Performative::Transfer(transfer) => {
                self.count_incoming(context)?;
                self.handle_transfer(transfer, &payload, context)
            }
            Performative::Disposition(disposition) => {
                self.handle_disposition(&disposition, context)
            }
            Performative::Detach(detach) => self.detach(&detach, context),
            Performative::Open(_)
            | Performative::Close(_)
            | Performative::Begin(_)
            | Performative::End(_) => {
                Err(Refusal::new(condition::NOT_ALLOWED, "This is no frame of a session."))
            }
        }
    }

    /// Counts an incoming transfer frame, and renews the incoming window when half of it is used.
    fn count_incoming(&mut self, context: &mut ConnectionContext) -> Result<(), Refusal> {
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        self.incoming_window = self.incoming_window.saturating_sub(1);
        if self.incoming_window < INCOMING_WINDOW / 2 {
            self.incoming_window = INCOMING_WINDOW;
            let flow = self.flow_frame(None);
            context.out.push_frame(self.channel, &flow, &[])?;
        }
        Ok(())
    }

    /// Builds a flow frame for the session, with the state of `link` if that is given.
    pub(super) fn flow_frame(&self, link: Option<(u32, &Link)>) -> Flow {
        Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: self.incoming_window,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: u32::MAX,
            handle: link.map(|(handle, _)| Handle(handle)),
            delivery_count: link.map(|(_, link)| link.delivery_count),
            link_credit: link.map(|(_, link)| link.credit),
            available: None,
            drain: link.is_some_and(|(_, link)| link.drain),
            echo: false,
            properties: None,
        }
    }

    /// Sends a flow frame with a link's credit and delivery count.
    pub(super) fn send_flow(
        &mut self,
        handle: u32,
        context: &mut ConnectionContext,
    ) -> Result<(), Refusal> {
        let Some(link) = self.links.get(&handle) else { return Ok(()) };
        let flow = self.flow_frame(Some((handle, link)));
        context.out.push_frame(self.channel, &flow, &[])
    }

    fn handle_flow(&mut self, flow: &Flow, context: &mut ConnectionContext) -> Result<(), Refusal> {
        let begin = flow.next_incoming_id.unwrap_or(0);
        self.peer_window =
            begin.wrapping_add(flow.incoming_window).wrapping_sub(self.next_outgoing_id);
        self.send_waiting(context)?;
        let Some(Handle(handle)) = flow.handle else {
            if flow.echo {
                let answer = self.flow_frame(None);
                context.out.push_frame(self.channel, &answer, &[])?;
            }
            return Ok(());
        };
        let Some(link) = self.links.get_mut(&handle) else { return Ok(()) };
        if matches!(link.node, Node::Egress(_) | Node::Answers(_)) {
            let count = flow.delivery_count.unwrap_or(0);
            let limit = count.wrapping_add(flow.link_credit.unwrap_or(0));
            let credit = limit.wrapping_sub(link.delivery_count);
            // If deliveries crossed the peer's flow frame, the credit can come out negative
            // (wrapped). That means no credit.
            link.credit = if credit > u32::MAX / 2 { 0 } else { credit };
            link.drain = flow.drain;
        }
        if flow.echo && !flow.drain {
            self.send_flow(handle, context)?;
        }
        self.pump(context)
    }

    /// Sends a transfer frame, or queues it until the peer's window has room.
    pub(super) fn send_transfer(
        &mut self,
        transfer: Transfer,
        payload: Bytes,
        context: &mut ConnectionContext,
    ) -> Result<(), Refusal> {
        self.waiting.push_back((transfer, payload));
        self.send_waiting(context)
    }

    fn send_waiting(&mut self, context: &mut ConnectionContext) -> Result<(), Refusal> {
        while self.peer_window > 0 {
            let Some((transfer, payload)) = self.waiting.pop_front() else { break };
            self.peer_window -= 1;
            self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
            context.out.push_frame(self.channel, &transfer, &payload)?;
        }
        Ok(())
    }

    /// Returns whether deliveries must wait, because the peer's window or the write queue is full.
    pub(super) fn is_blocked(&self, context: &ConnectionContext) -> bool {
        !self.waiting.is_empty() || context.out.is_full()
    }

    /// Sends the messages and replies that the session's links can send.
    pub(super) fn pump(&mut self, context: &mut ConnectionContext) -> Result<(), Refusal> {
        if self.ended {
            return Ok(());
        }
        let handles: Vec<u32> = self.links.keys().copied().collect();
        for handle in handles {
            self.pump_link(handle, context)?;
        }
        Ok(())
    }

    fn detach(&mut self, detach: &Detach, context: &mut ConnectionContext) -> Result<(), Refusal> {
        let handle = detach.handle.0;
        // A link that was refused is unknown here, and its detach needs no answer.
        let Some(link) = self.links.remove(&handle) else { return Ok(()) };
        let known = !matches!(link.node, Node::Detached);
        self.release(handle, &link, context);
        // The client does not know our handle until its attach is answered.
        if let Node::Egress(egress) = &link.node
            && let SessionHold::Waiting { attach, .. } = &egress.hold
        {
            let refusal = Refusal::new(condition::TIMEOUT, "The receiver gave up waiting.");
            return self.refuse(attach, &refusal, context);
        }
        if known {
            let answer = Detach { handle: Handle(handle), closed: detach.closed, error: None };
            context.out.push_frame(self.channel, &answer, &[])?;
        }
        Ok(())
    }

    /// Forgets a link's unsettled deliveries and queued frames, and releases its lock on a Service
    /// Bus session.
    fn release(&mut self, handle: u32, link: &Link, context: &mut ConnectionContext) {
        self.unsettled.retain(|_, unsettled| unsettled.handle != handle);
        self.waiting.retain(|(transfer, _)| transfer.handle.0 != handle);
        context.out.forget_link(link.id);
        if let Node::Egress(egress) = &link.node {
            egress.release(link.id, context);
        }
    }

    /// Removes all links, and releases their locks on Service Bus sessions.
    pub(super) fn release_links(&mut self, context: &mut ConnectionContext) {
        for (handle, link) in std::mem::take(&mut self.links) {
            self.release(handle, &link, context);
        }
    }

    /// Detaches a link on the emulator's initiative, and sends `refusal` as the reason.
    pub(super) fn detach_with(
        &mut self,
        handle: u32,
        refusal: &Refusal,
        context: &mut ConnectionContext,
    ) -> Result<(), Refusal> {
        let Some(mut link) = self.links.remove(&handle) else { return Ok(()) };
        self.release(handle, &link, context);
        link.node = Node::Detached;
        self.links.insert(handle, link);
        tracing::debug!(condition = %refusal.condition, handle, "detaching a link");
        let detach =
            Detach { handle: Handle(handle), closed: true, error: Some(refusal.to_error()) };
        context.out.push_frame(self.channel, &detach, &[])
    }

    /// Detaches the links to each entity for whose lower-case path `affected` returns true.
    pub(super) fn detach_where(
        &mut self,
        refusal: &Refusal,
        affected: impl Fn(&str) -> bool,
        context: &mut ConnectionContext,
    ) -> Result<(), Refusal> {
        let chosen = self.links.iter().filter(|(_, link)| link.key().is_some_and(&affected));
        let handles: Vec<u32> = chosen.map(|(handle, _)| *handle).collect();
        for handle in handles {
            self.detach_with(handle, refusal, context)?;
        }
        Ok(())
    }

    /// Ends the AMQP session on the emulator's initiative, and sends `refusal` as the reason.
    pub(super) fn end_with(
        &mut self,
        refusal: &Refusal,
        context: &mut ConnectionContext,
    ) -> Result<(), Refusal> {
        self.release_links(context);
        self.waiting.clear();
        self.ended = true;
        tracing::debug!(condition = %refusal.condition, "ending a session");
        context.out.push_frame(self.channel, &End { error: Some(refusal.to_error()) }, &[])
    }

    /// Returns the lower-case paths of the entities that the session's links use.
    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.links.values().filter_map(Link::key)
    }

    /// Returns the earliest time at which a link's wait for a Service Bus session times out.
    pub(super) fn next_tick_ms(&self) -> Option<i64> {
        let waits = self.links.values().filter_map(|link| match &link.node {
            Node::Egress(egress) => egress.waits_until_ms(),
            _ => None,
        });
        waits.min()
    }
}
