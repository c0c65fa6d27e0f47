//! Resolves host names, and refuses private addresses.
//!
//! Invariant: the client connects to exactly the addresses that were checked here, so DNS rebinding
//! between the check and the connection gains nothing.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper_util::client::legacy::connect::dns::Name;
use tower_service::Service;

use crate::address::is_public;

/// Resolves names through the operating system, and drops private addresses unless they are
/// allowed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GuardedResolver {
    pub(crate) allow_private: bool,
}

/// Why a name has no address to connect to.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResolveError {
    /// The name is unknown, or no server answered.
    #[error("the host name cannot be resolved")]
    Lookup(#[source] io::Error),
    /// The name has only private addresses. Holds the first of them.
    #[error("the host resolves to {0}, a private address")]
    Refused(IpAddr),
    /// The lookup succeeded, but returned no address.
    #[error("the host name has no address")]
    Empty,
}

impl GuardedResolver {
    /// Resolves a host to the addresses that may be connected to, with port 0.
    pub(crate) async fn lookup(self, host: &str) -> Result<Vec<SocketAddr>, ResolveError> {
        let found = tokio::net::lookup_host((host, 0)).await.map_err(ResolveError::Lookup)?;
        self.filter_permitted(found)
    }

    fn filter_permitted(
        self,
        found: impl Iterator<Item = SocketAddr>,
    ) -> Result<Vec<SocketAddr>, ResolveError> {
        let (permitted, refused): (Vec<_>, Vec<_>) =
            found.partition(|address| self.allow_private || is_public(address.ip()));
        match (permitted.is_empty(), refused.first()) {
            (false, _) => Ok(permitted),
            (true, Some(address)) => Err(ResolveError::Refused(address.ip())),
            (true, None) => Err(ResolveError::Empty),
        }
    }
}

impl Service<Name> for GuardedResolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = ResolveError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ResolveError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ResolveError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = *self;
        Box::pin(async move { resolver.lookup(name.as_str()).await.map(Vec::into_iter) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().expect("an address")).collect()
    }

    #[test]
    fn a_name_with_public_and_private_addresses_yields_the_public_ones() {
        let guarded = GuardedResolver { allow_private: false };
        let mixed = addresses(&["10.0.0.1:0", "1.1.1.1:0", "[::1]:0"]);
        let permitted = guarded.filter_permitted(mixed.clone().into_iter()).expect("one is public");
        assert_eq!(permitted, addresses(&["1.1.1.1:0"]));
        let private = addresses(&["10.0.0.1:0", "[::1]:0"]);
        assert!(matches!(
            guarded.filter_permitted(private.into_iter()),
            Err(ResolveError::Refused(ip)) if ip.to_string() == "10.0.0.1"
        ));
        assert!(matches!(guarded.filter_permitted(std::iter::empty()), Err(ResolveError::Empty)));
        let open = GuardedResolver { allow_private: true };
        assert_eq!(open.filter_permitted(mixed.into_iter()).expect("all allowed").len(), 3);
    }
}
