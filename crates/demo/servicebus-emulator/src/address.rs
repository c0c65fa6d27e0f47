//! Parses link addresses, which clients spell in several ways.
//!
//! Invariant: an answer repeats an address as the client spelled it, for example as `orders` or as
//! `sb://host/Orders`.

/// What a link is attached to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    /// The `$cbs` node, which takes tokens (claims-based security).
    Cbs,
    /// The `$management` node of the entity at this path.
    Management(String),
    /// The queue, topic or subscription at this path.
    Entity(String),
}

const MANAGEMENT: &str = "/$management";

/// Returns the node or entity that a link's address names.
pub(crate) fn parse_destination(address: &str) -> Destination {
    let path = path(address);
    let lower = path.to_lowercase();
    if lower == "$cbs" {
        return Destination::Cbs;
    }
    match lower.strip_suffix(MANAGEMENT) {
        // Keep the client's spelling of the path. Lower-casing can change a text's length, so fall
        // back to the lower-case path if the original can't be cut at that byte offset.
        Some(entity) => {
            Destination::Management(path.get(..entity.len()).unwrap_or(entity).to_owned())
        }
        None => Destination::Entity(path.to_owned()),
    }
}

/// Returns the lower-case path of an address, which is used to find entities.
pub(crate) fn key(address: &str) -> String {
    path(address).to_lowercase()
}

/// Returns the path in an address. It is `orders` for each of `orders`, `/orders`,
/// `sb://host/orders` and `amqps://host:5671/orders/`.
fn path(address: &str) -> &str {
    let path = match address.split_once("://") {
        Some((_, rest)) => rest.split_once('/').map_or("", |(_, path)| path),
        None => address,
    };
    path.trim_matches('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_names_the_same_place() {
        for address in ["Orders", "/Orders", "sb://h/Orders/", "amqps://127.0.0.1:5672/Orders"] {
            assert_eq!(
                parse_destination(address),
                Destination::Entity("Orders".to_owned()),
                "{address}"
            );
            assert_eq!(key(address), "orders");
            let management = format!("{}/$Management", address.trim_end_matches('/'));
            assert_eq!(
                parse_destination(&management),
                Destination::Management("Orders".to_owned())
            );
        }
        assert_eq!(parse_destination("$cbs"), Destination::Cbs);
        assert_eq!(parse_destination("amqps://h:1/$CBS"), Destination::Cbs);
        assert_eq!(key("sb://host"), "");
        let subscription = "t/Subscriptions/A/$DeadLetterQueue";
        assert_eq!(parse_destination(subscription), Destination::Entity(subscription.to_owned()));
    }
}
