use std::sync::Arc;

use postrider::sqlite::{SqliteConfig, SqliteStore};
use postrider::{
    DomainEvent, Entity, EntityRead, PendingEvents, Removal, Repository, SystemClock, UnitOfWork,
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, Entity)]
#[entity(type = "contact", coalesce)]
struct Contact {
    name: String,
    #[entity(id)]
    id: String,
    #[serde(skip)]
    #[entity(pending)]
    events: PendingEvents<Contact>,
}

#[derive(Serialize, DomainEvent)]
#[event(topic = "contacts", name = "ContactNamed", version = 1, entity = Contact)]
struct ContactNamed {
    name: String,
    #[event(key)]
    contact: String,
}

impl Contact {
    fn new(id: &str, name: &str) -> Self {
        let events = PendingEvents::created(|contact: &Contact| ContactNamed {
            name: contact.name.clone(),
            contact: contact.id.clone(),
        });
        Self { name: name.into(), id: id.into(), events }
    }

    fn rename(&mut self, name: &str) {
        self.name = name.into();
        self.events.raise(ContactNamed { name: name.into(), contact: self.id.clone() });
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let folder = tempfile::tempdir()?;
    let config = SqliteConfig::new(folder.path().join("contacts.db"));
    let store = Arc::new(SqliteStore::open(config).await?);
    let mut work = UnitOfWork::new(Arc::clone(&store), Arc::new(SystemClock));
    let mut contact = Contact::new("c1", "John");
    contact.rename("Joan");
    assert_eq!(contact.pending().len(), 1);
    work.create(contact);
    work.commit().await?;

    let contacts: Repository<Contact, _> = Repository::new(store);
    let EntityRead::Found(mut contact, etag) = contacts.read("c1", None).await? else {
        return Err("contact c1 is gone".into());
    };
    contact.rename("Jane");
    work.update(contact, etag);
    work.commit().await?;

    if let EntityRead::Found(contact, etag) = contacts.read("c1", None).await? {
        work.delete(contact, etag, Removal::Soft);
        work.commit().await?;
    }
    assert!(matches!(contacts.read("c1", None).await?, EntityRead::NotFound));
    Ok(())
}
