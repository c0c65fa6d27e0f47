//! Finds the unreadable dead letters that a requeue leaves as they are, and says what to do.

use postrider_core::store::StateChange;
use postrider_core::{DeadLetterFilter, DeadLetterId, DeadLetters, Result};

/// The dead letters in one read, which leaves out their payloads.
const PAGE: usize = 1_000;

/// The unreadable dead letters that a requeue selects.
#[derive(Debug, Default)]
pub struct Unreadable {
    /// How many there are.
    pub count: u64,
    first: Option<DeadLetterId>,
}

impl Unreadable {
    pub(crate) async fn find(letters: &dyn DeadLetters, filter: &DeadLetterFilter) -> Result<Self> {
        let mut found = Self::default();
        for state in StateChange::REQUEUE.from {
            if filter.state.is_some_and(|own| own != state) {
                continue;
            }
            let filter = DeadLetterFilter { state: Some(state), ..filter.clone() };
            let mut after = None;
            loop {
                let page = letters.list_heads(&filter, after, PAGE).await?;
                let Some(last) = page.last() else { break };
                after = Some(last.id);
                for head in page.iter().filter(|head| head.event_id.is_none()) {
                    found.count += 1;
                    found.first.get_or_insert(head.id);
                }
            }
        }
        Ok(found)
    }

    /// Says what to do instead of a requeue, if there is such a dead letter. `selection` has the
    /// flags that choose its route or member.
    pub fn explain(&self, selection: &str) -> Option<String> {
        let id = self.first?.get();
        let subject = match self.count {
            1 => format!("dead letter {id} is unreadable, so it"),
            count => format!("{count} dead letters, such as {id}, are unreadable, so they"),
        };
        Some(format!(
            "{subject} cannot be requeued; read it with postrider dead-letters show {id} \
             --payload{selection}, and correct the receiver's data yourself; then postrider \
             dead-letters skip --id {id}{selection} lets its key continue without it"
        ))
    }
}
