//! `kind = "rabbitmq"`: its settings and its metric. `brokers.rs` and the faults test delivery.

use crate::harness::{Home, append_traced, eventually, parse_address, send_http};

#[test]
fn settings_are_reported_at_the_key_that_they_name() {
    let home = Home::new();
    let refused = |more: &str, part: &str| {
        home.write(
            "postrider.toml",
            format!(
                "[source]\nkind = \"sqlite\"\nurl = \"app.db\"\n\n[[sink]]\n\
                 kind = \"rabbitmq\"\n{more}\n"
            ),
        );
        home.postrider(&["config", "check"]).expect(2).expect_stderr(&[part]);
    };
    let here = "servers = [\"amqp://127.0.0.1\"]\nexchange = \"e\"\n";
    refused("exchange = \"a\"", "sink[0].servers: is missing");
    refused("servers = [\"amqp://127.0.0.1\"]", "sink[0].exchange: is missing");
    refused("servers = [\"amqp://u:hunter2@a.example\"]\nexchange = \"e\"", "allow_plain = true");
    refused("servers = [\"amqp://127.0.0.1\"]\nexchange = \"{nope}\"", "sink[0].exchange: ");
    refused(&format!("{here}routing_key = \"{{nope}}\""), "sink[0].routing_key: ");
    refused(&format!("{here}unroutable = \"ignore\""), "sink[0].unroutable");
    refused(&format!("{here}queue_type = \"stream\""), "sink[0].queue_type");
    refused(&format!("{here}external = true"), "sink[0].external");
    refused(&format!("{here}user = \"a\""), "password");
}

#[test]
#[ignore = "needs: rabbitmq"]
fn each_dropped_event_is_counted_once_and_the_first_is_logged() {
    let home = Home::with_outbox();
    let url = postrider_servers::rabbitmq::shared().expect("a server");
    let config = format!(
        "source = {{ kind = 'sqlite', url = 'app.db' }}\nadmin.listen = '127.0.0.1:0'\n\
         [[sink]]\nkind = 'rabbitmq'\nservers = ['{url}']\nexchange = ''\n\
         routing_key = 'no-such-queue'\nunroutable = 'drop'"
    );
    home.write("postrider.toml", config);
    append_traced(&home.path("app.db"), &[("a", "T"), ("a", "T"), ("b", "T")], None);
    let relay = home.start(&["run"]);
    let admin = parse_address(&relay.wait_for_line("metrics and health at"));
    let line = "postrider_rabbitmq_unroutable_dropped_total 3\n";
    eventually(line, || send_http(admin, "GET /metrics", "").1.contains(line).then_some(()));
    let said = "has discarded 3 events";
    eventually(said, || home.postrider(&["status"]).out.contains(said).then_some(()));
    assert!(relay.wait_for_line("its events are dropped").contains("no-such-queue"));
    assert_eq!(relay.output().matches("its events are dropped").count(), 1);
}

/// These are the manual's lines for MassTransit and NServiceBus.
#[test]
#[ignore = "needs: rabbitmq"]
fn a_type_without_an_exchange_blocks_nothing_and_a_single_run_counts_it() {
    let home = Home::with_outbox();
    let url = postrider_servers::rabbitmq::shared().expect("a server");
    let config = format!(
        "source = {{ kind = 'sqlite', url = 'app.db' }}\n[[sink]]\nkind = 'rabbitmq'\n\
         servers = ['{url}']\nexchange = '{}:{{type}}'\nunroutable = 'drop'\n\
         declare = true\nexchange_type = 'fanout'",
        uuid::Uuid::now_v7()
    );
    home.write("postrider.toml", config);
    home.append(&[("a", "Viewed"), ("a", "Audited"), ("b", "Viewed")]);
    home.postrider(&["run", "--once"]).expect(0).expect_stderr(&["discarded=3"]);
}
