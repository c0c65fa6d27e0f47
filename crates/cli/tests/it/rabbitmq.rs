//! `kind = "rabbitmq"`: its settings. `brokers.rs` and the faults run it against a real server.

use crate::harness::Home;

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
    refused(&format!("{here}unroutable = \"drop\""), "sink[0].unroutable");
    refused(&format!("{here}queue_type = \"stream\""), "sink[0].queue_type");
    refused(&format!("{here}external = true"), "sink[0].external");
    refused(&format!("{here}user = \"a\""), "password");
}
