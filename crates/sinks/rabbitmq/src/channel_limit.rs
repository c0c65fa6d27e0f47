//! Learns from the broker's refusals how many channels a connection may use.
//!
//! The limits for a user and for a node are not announced at login. The broker closes the
//! connection that exceeds one.
//!
//! Invariant: each refusal at least halves the number of channels, down to one, so refusals end
//! soon.

use crate::error::parse_channel_limit;
use crate::frames::CloseReason;

/// The channel limit that a sink has learned, which it keeps from one connection to the next.
#[derive(Default)]
pub(crate) struct ChannelLimit {
    channels: Option<usize>,
    last_connection: CloseReason,
}

impl ChannelLimit {
    /// Remembers where the new connection will record why it was closed.
    pub(crate) fn watch(&mut self, reason: CloseReason) {
        self.last_connection = reason;
    }

    /// Returns the limit for the next connection, or `None` if the broker never refused a channel.
    pub(crate) fn update(&mut self, in_flight: usize) -> Option<usize> {
        let reason = std::mem::take(&mut self.last_connection);
        if let Some(limit) = reason.get().and_then(|text| parse_channel_limit(text)) {
            // Use only half of the limit, because other relays and consumers count towards it too.
            let channels = (self.channels.unwrap_or(in_flight).min(limit) / 2).max(1);
            self.channels = Some(channels);
            tracing::warn!(
                event = "rabbitmq_channels_lowered",
                channels,
                "RabbitMQ refused a channel, so the sink uses fewer until it restarts; lower \
                 `in_flight`, or raise the broker's limit"
            );
        }
        self.channels
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_halves_the_channels_once() {
        let mut limit = ChannelLimit::default();
        for (text, expected) in [
            ("broker forced connection closure", None),
            ("number of channels opened on node 'r1' has reached a limit of 900", Some(256)),
            ("number of channels opened for user 'u2' has reached a limit of (6)", Some(3)),
            ("number of channels opened for user 'a name that is cut off...", Some(1)),
            ("number of channels opened for user 'u' has reached a limit of 0", Some(1)),
        ] {
            limit.watch(CloseReason::new(text.to_owned().into()));
            assert_eq!([limit.update(512), limit.update(512)], [expected; 2], "{text}");
        }
    }
}
