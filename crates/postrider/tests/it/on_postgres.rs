//! The example on PostgreSQL, run as a user would, and the link to it in the manual.

use postrider_servers::postgres::{Version, shared};

use crate::examples::example_command;
use crate::hello::assert_delivers;

const GUIDE: &str = include_str!("../../../../docs/appendix/postgres.md");

#[test]
fn the_guide_links_to_the_example_and_has_no_untested_copy() {
    assert!(GUIDE.contains("(../../crates/postrider/examples/postgres_outbox.rs)"));
    assert!(!GUIDE.contains("```rust"));
}

#[test]
#[ignore = "needs: postgres"]
fn postgres_outbox_delivers_its_event_and_ctrl_c_drains_it() {
    let folder = tempfile::tempdir().unwrap();
    let database = shared(Version::V15).expect("a server");
    assert_delivers(
        example_command("postgres_outbox", &folder).env("DATABASE_URL", database.url()),
    );
    assert_eq!(database.psql("select total from shop_order").unwrap(), "1999");
}
