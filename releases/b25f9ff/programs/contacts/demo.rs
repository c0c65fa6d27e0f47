//! The traffic of `postrider demo`.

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
        for round in 0_u64.. {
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
        Ok(self.create(new, &RequestTrace::default()).await?.0)
    }

    async fn note_call(&self, id: Uuid, round: u64) -> Result<Uuid, Problem> {
        let note = Description::new(format!("Called about offer {round}"))?;
        self.change(id, &IfMatch::default(), &RequestTrace::default(), |contact, now| {
            contact.set_description(Some(note.clone()), now);
        })
        .await?;
        Ok(id)
    }
}
