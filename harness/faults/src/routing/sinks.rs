//! The sinks of a schedule. Each filter is written twice: as settings, and as the judge's code.

use postrider_conformance::sink::ReceivedMessage;

/// The `max_rate` of [`LIMITED`]. The writers append faster, so it always has a backlog.
pub(super) const RATE: usize = 50;

/// A webhook.
pub(super) struct RoutedSink {
    pub name: &'static str,
    pub settings: &'static str,
    pub is_wanted: fn(&ReceivedMessage) -> bool,
}

/// The index of the sink that gets everything.
pub(super) const UNFILTERED: usize = 0;
/// The index of the sink with a rate.
pub(super) const LIMITED: usize = 1;

pub(super) const SINKS: [RoutedSink; 4] = [
    RoutedSink { name: crate::fixture::SINK, settings: "", is_wanted: |_| true },
    RoutedSink {
        name: "limited",
        settings: "include_topics = ['orders.*']\nmax_rate = 50\n",
        is_wanted: |event| event.topic.starts_with("orders."),
    },
    RoutedSink {
        name: "by-type",
        settings: "include_types = ['*Placed', 'Paid']\nexclude_keys = ['*/köld-*']\n",
        is_wanted: |event| {
            (event.event_type.ends_with("Placed") || event.event_type == "Paid")
                && !event.key.contains("/köld-")
        },
    },
    RoutedSink {
        name: "by-header",
        settings: "include_headers = ['region=eu-*']\nexclude_topics = ['orders.shop']\n",
        is_wanted: |event| {
            event.headers.iter().any(|(name, value)| name == "region" && value.starts_with("eu-"))
                && event.topic != "orders.shop"
        },
    },
];
