//! What the sinks of several routes or members use together, such as a connection.

use std::any::Any;
use std::collections::HashMap;
use std::sync::{Arc, Weak};

/// The objects, such as connections, that sinks with the same settings share. Each is stored under
/// a name, and lives as long as some sink holds it.
#[derive(Default)]
pub struct SharedParts(HashMap<String, Weak<dyn Any + Send + Sync>>);

impl SharedParts {
    /// Replaces `part` with the part that another sink has shared under `name`. If there is none,
    /// shares `part` with the sinks that are built later.
    pub fn share<T: Any + Send + Sync>(&mut self, name: &str, part: &mut Arc<T>) {
        if let Some(Ok(shared)) = self.0.get(name).and_then(Weak::upgrade).map(Arc::downcast) {
            *part = shared;
            return;
        }
        self.0.retain(|_, other| other.strong_count() > 0);
        let offered: Weak<T> = Arc::downgrade(part);
        self.0.insert(name.to_owned(), offered);
    }
}
