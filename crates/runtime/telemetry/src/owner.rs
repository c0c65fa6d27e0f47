//! Adds the name of the route or member to log formats that show no spans.

use std::fmt::{self, Debug};

use tracing::field::Field;
use tracing::span::{Attributes, Id};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::{LookupSpan, Scope};
use tracing_subscriber::{Layer, Registry};

/// The route or member that a span works for.
#[derive(Clone)]
pub(crate) struct Owner {
    /// `route` or `member`.
    pub(crate) key: &'static str,
    pub(crate) name: String,
}

/// Returns the route or member of a log event's spans, unless the event already has a field for it.
pub(crate) fn find_owner<S>(event: &Event<'_>, scope: Option<Scope<'_, S>>) -> Option<Owner>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let owner = scope?.find_map(|span| span.extensions().get::<Owner>().cloned())?;
    event.metadata().fields().field(owner.key).is_none().then_some(owner)
}

/// Stores an [`Owner`] in each `route` or `member` span.
pub(crate) struct OwnerLayer;

impl Layer<Registry> for OwnerLayer {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, Registry>) {
        let key @ ("route" | "member") = attributes.metadata().name() else { return };
        let Some(span) = context.span(id) else { return };
        attributes.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == key {
                // Without these characters, a name needs no escaping in JSON.
                let name = format!("{value:?}").replace(['"', '\\'], "");
                span.extensions_mut().replace(Owner { key, name });
            }
        });
    }
}

/// Adds the name of the route or member to each JSON log line.
pub(crate) struct WithOwner<F>(pub(crate) F);

impl<N, F> FormatEvent<Registry, N> for WithOwner<F>
where
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<Registry, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let Some(Owner { key, name }) = find_owner(event, context.event_scope()) else {
            return self.0.format_event(context, out, event);
        };
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        let fields = line.trim_end().strip_suffix('}').ok_or(fmt::Error)?;
        writeln!(out, "{fields},\"{key}\":\"{name}\"}}")
    }
}
