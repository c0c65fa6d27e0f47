use postrider::{app::Outbox, sqlite::SqliteStore};

fn place_order(store: &SqliteStore) -> postrider::Result<()> {
    Outbox::new().append_blocking(store, &[])?;
    Ok(())
}

fn main() {}
