//! Limits the concurrent requests that this process sends to one host.
//!
//! Invariant: all sinks that send to the same host and port share one limit. The `concurrency`
//! setting of the first sink decides it.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};

use tokio::sync::Semaphore;

static HOSTS: LazyLock<Mutex<HashMap<String, Weak<Semaphore>>>> = LazyLock::new(Mutex::default);

/// Returns the semaphore of a host. It is created with `limit` permits unless another sink already
/// uses it.
pub(crate) fn permits_for_host(host_and_port: &str, limit: usize) -> Arc<Semaphore> {
    // A poisoned lock is safe to use: no panic can leave the table half updated.
    let mut hosts = HOSTS.lock().unwrap_or_else(PoisonError::into_inner);
    hosts.retain(|_, permits| permits.strong_count() > 0);
    if let Some(permits) = hosts.get(host_and_port).and_then(Weak::upgrade) {
        return permits;
    }
    let permits = Arc::new(Semaphore::new(limit));
    hosts.insert(host_and_port.to_owned(), Arc::downgrade(&permits));
    permits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_host_has_one_limit_for_as_long_as_it_is_in_use() {
        let first = permits_for_host("one.test:443", 3);
        let second = permits_for_host("one.test:443", 9);
        assert!(Arc::ptr_eq(&first, &second));
        assert_eq!(second.available_permits(), 3);
        assert!(!Arc::ptr_eq(&first, &permits_for_host("one.test:444", 3)));
        drop((first, second));
        assert_eq!(permits_for_host("one.test:443", 9).available_permits(), 9);
    }
}
