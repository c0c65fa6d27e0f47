use postrider::{app::Outbox, sqlite::rusqlite::Connection};

fn later(work: impl FnOnce() + 'static) {
    work();
}

fn place_order(shop: &mut Connection) {
    let tx = shop.transaction().unwrap();
    later(move || {
        Outbox::new().append_blocking(&tx, &[]).unwrap();
    });
}

fn main() {}
