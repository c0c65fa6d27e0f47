//! The programs of release b25f9ff. Never change them to make them compile.

extern crate programs_b25f9ff as postrider_sample_contacts;

#[path = "contacts/main.rs"]
mod contacts_main;
#[path = "examples/cosmos_outbox.rs"]
mod examples_cosmos_outbox;
#[path = "examples/feed_reader.rs"]
mod examples_feed_reader;
#[path = "examples/hello_outbox.rs"]
mod examples_hello_outbox;
#[path = "examples/inbox.rs"]
mod examples_inbox;
#[path = "examples/postgres_outbox.rs"]
mod examples_postgres_outbox;
#[path = "examples/relay_embedded.rs"]
mod examples_relay_embedded;
#[path = "examples/sqlserver_outbox.rs"]
mod examples_sqlserver_outbox;
#[path = "examples/subscription.rs"]
mod examples_subscription;
#[path = "examples/two_routes.rs"]
mod examples_two_routes;
#[path = "examples/unit_of_work.rs"]
mod examples_unit_of_work;
#[path = "pages/crates_postrider_src_lib_1.rs"]
mod pages_crates_postrider_src_lib_1;
#[path = "pages/crates_postrider_src_relay_1.rs"]
mod pages_crates_postrider_src_relay_1;
#[path = "pages/crates_postrider_src_serve_1.rs"]
mod pages_crates_postrider_src_serve_1;
#[path = "pages/harness_emulators_servicebus_readme_1.rs"]
mod pages_harness_emulators_servicebus_readme_1;
#[path = "pages/later_1.rs"]
mod pages_later_1;
#[path = "pages/readme_1.rs"]
mod pages_readme_1;
#[path = "pages/rust_feed_client_1.rs"]
mod pages_rust_feed_client_1;
#[path = "pages/rust_routes_1.rs"]
mod pages_rust_routes_1;
#[path = "pages/rust_unit_of_work_1.rs"]
mod pages_rust_unit_of_work_1;
#[path = "pages/rust_unit_of_work_2.rs"]
mod pages_rust_unit_of_work_2;
#[path = "pages/rust_write_a_sink_1.rs"]
mod pages_rust_write_a_sink_1;
#[path = "pages/stores_mysql_1.rs"]
mod pages_stores_mysql_1;
#[path = "pages/stores_postgres_1.rs"]
mod pages_stores_postgres_1;
#[path = "pages/stores_sqlite_1.rs"]
mod pages_stores_sqlite_1;
#[path = "pages/stores_sqlserver_1.rs"]
mod pages_stores_sqlserver_1;
