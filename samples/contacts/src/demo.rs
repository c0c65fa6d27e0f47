//! The traffic of `postrider demo`, and its accident with a replication slot.

use std::time::Duration;

use uuid::Uuid;

use crate::domain::NewContact;
use crate::preconditions::IfMatch;
use crate::problem::Problem;
use crate::service::Service;
use crate::trace::RequestTrace;
use crate::values::{Address, Company, Description, Name};

/// Slow enough to read along.
const PAUSE: Duration = Duration::from_millis(700);
const PEOPLE: [(&str, &str); 4] =
    [("Grace", "Hopper"), ("Alan", "Turing"), ("Edsger", "Dijkstra"), ("Frances", "Allen")];

impl Service {
    /// Creates a few contacts and keeps changing them, whenever `is_wanted` says so. Never ends.
    pub async fn make_traffic(&self, is_wanted: impl Fn() -> bool) {
        let mut ids = [None; PEOPLE.len()];
        for round in 0..u64::MAX {
            for (id, person) in ids.iter_mut().zip(PEOPLE) {
                if is_wanted() {
                    // A visitor may have deleted the contact. The next round creates it again.
                    *id = match *id {
                        Some(id) => self.note_call(id, round).await.ok(),
                        None => self.create_person(person).await.ok(),
                    };
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }

    async fn create_person(&self, (first, last): (&str, &str)) -> Result<Uuid, Problem> {
        let name = Name::new(first.to_owned(), last.to_owned())?;
        let company = Company::new("Example Ltd".to_owned(), Address::default())?;
        let new = NewContact { name, email: None, description: None, company };
        Ok(self.create(new, &RequestTrace::NONE).await?.0)
    }

    async fn note_call(&self, id: Uuid, round: u64) -> Result<Uuid, Problem> {
        let note = Description::new(format!("Called about offer {round}"))?;
        self.change(id, &IfMatch::default(), &RequestTrace::NONE, |contact, now| {
            contact.set_description(Some(note.clone()), now);
        })
        .await?;
        Ok(id)
    }
}

/// Drops the replication slot that has the name of the demo's schema, although a relay reads it.
///
/// # Errors
/// When the database refuses, or the relay keeps taking the slot back.
#[cfg(feature = "postgres")]
pub async fn drop_slot(url: &str, name: &str) -> anyhow::Result<()> {
    use postrider::postgres::{PostgresConfig, PostgresStore, postgres_error};

    /// A slot that is being read can't be dropped, so its reader is ended first.
    const DROP: &str = "SELECT NOT active, CASE WHEN active
            THEN pg_terminate_backend(active_pid)::text
            ELSE pg_drop_replication_slot(slot_name)::text END
        FROM pg_replication_slots WHERE slot_name = $1::text";
    let store = PostgresStore::open(PostgresConfig::new(url).schema(name)).await?;
    for _ in 0..100 {
        let name = name.to_owned();
        let dropped = store.transaction(move |tx| {
            Box::pin(async move {
                let row = tx.query_opt(DROP, &[&name]).await;
                let row = row.map_err(|cause| postgres_error("drop the slot", cause))?;
                Ok::<_, postrider::Error>(row.is_some_and(|row| row.try_get(0).unwrap_or(false)))
            })
        });
        match dropped.await {
            Ok(true) => return Ok(()),
            Err(error) if !error.is_retryable() => return Err(error.into()),
            _ => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
    anyhow::bail!("the relay keeps taking the slot back; try again")
}
