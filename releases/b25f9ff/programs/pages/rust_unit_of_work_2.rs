fn main() {
use postrider::{DocumentStore, DomainEvent, UnitOfWork};
#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "contacts", name = "ContactNamed", version = 1)]
struct ContactNamed { #[event(key)] contact: String }
#[derive(serde::Serialize, DomainEvent)]
#[event(topic = "greetings", name = "GreetingAsked", version = 1)]
struct GreetingAsked { #[event(key)] contact: String }
fn greet<S: DocumentStore>(work: &mut UnitOfWork<S>) {
    work.on::<ContactNamed>(|event, changes| {
        Box::pin(async move {
            changes.raise(GreetingAsked { contact: event.contact.clone() });
            Ok(())
        })
    });
}
}
