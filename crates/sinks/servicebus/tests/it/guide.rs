//! Checks the settings and tables in `docs/sinks/servicebus.md` against the code and the emulator.

use postrider_servicebus_emulator::Entity;
use postrider_sink_servicebus::ServiceBusConfig;

use crate::{Bus, confirm, record, sink};

const GUIDE: &str = include_str!("../../../../../docs/sinks/servicebus.md");

fn code_block(language: &str) -> &'static str {
    let opening = format!("```{language}\n");
    let (_, rest) = GUIDE.split_once(&opening).expect("the guide has such a block");
    rest.split_once("```").expect("its end").0
}

#[tokio::test]
async fn the_settings_of_the_guide_deliver_to_an_entity_as_it_is_set_up_there() {
    let (_, sink_table) = code_block("toml").split_once("[[sink]]\n").expect("a sink");
    let mut table: toml::Table = toml::from_str(sink_table).expect("TOML");
    assert_eq!(table.remove("kind"), Some("servicebus".into()));
    let bus = Bus::with(Entity {
        requires_session: true,
        duplicate_detection_window: Some(std::time::Duration::from_secs(600)),
        ..Entity::default()
    })
    .await;
    let secret = bus.config().connection_string.expose().to_owned();
    let reference = table.insert("connection_string".into(), secret.into());
    assert_eq!(reference, Some("env:SERVICEBUS_CONNECTION_STRING".into()));
    let config: ServiceBusConfig =
        postrider_settings::from_toml(&table.to_string()).expect("settings");
    assert_eq!(config.dedup_window, Some(std::time::Duration::from_secs(600)));
    confirm(&sink(&config), &[record(1, "k", b"{}")]).await;
    assert_eq!(bus.stored().len(), 1);
}

#[test]
fn the_commands_for_azure_agree_with_the_settings() {
    let commands = code_block("sh");
    for option in [
        "--name orders",
        "--enable-session true",
        "--enable-duplicate-detection true",
        "PT10M",
        "--rights Send",
    ] {
        assert!(commands.contains(option), "{option}");
    }
}

#[test]
fn the_topic_of_the_guide_keeps_its_order_and_has_a_subscription() {
    let (_, part) = GUIDE.split_once("## A topic").expect("such a part");
    let snippet = part.split("```").nth(1).expect("a block");
    for name in ["supportOrdering: true", "topics/subscriptions@", "requiresSession: true"] {
        assert!(snippet.contains(name), "{name}");
    }
    assert!(!snippet.contains("enablePartitioning"), "it would turn the ordering off");
}

#[test]
fn the_settings_for_entra_are_complete() {
    let (_, part) = GUIDE.split_once("## Sign in with Microsoft Entra ID").expect("such a part");
    let (part, _) = part.split_once("\n## ").expect("the next section");
    let (_, rest) = part.split_once("[[sink]]\n").expect("a sink");
    let mut table: toml::Table =
        toml::from_str(rest.split_once("```").expect("its end").0).expect("TOML");
    assert_eq!(table.remove("kind"), Some("servicebus".into()));
    let of = |credential: &str| {
        let mut table = table.clone();
        table.insert("credential".into(), credential.into());
        if credential == "client-secret" {
            for key in ["tenant_id", "client_id", "client_secret"] {
                table.insert(key.into(), "x".into());
            }
        }
        let config: ServiceBusConfig =
            postrider_settings::from_toml(&table.to_string()).expect("settings");
        config.check().expect("complete");
    };
    let mut rows = 0;
    for line in part.lines().filter_map(|line| line.strip_prefix("| `")) {
        let (name, _) = line.split_once("` |").expect("a cell");
        if name.contains('-') {
            of(name);
            rows += 1;
        }
    }
    assert_eq!(rows, 4);
}

#[cfg(not(feature = "entra"))]
#[test]
fn a_build_without_entra_says_so() {
    let mut config = ServiceBusConfig::new();
    config.auth = postrider_sink_servicebus::Auth::Entra;
    config.namespace = Some("shop.servicebus.windows.net".into());
    config.entity = Some("orders".into());
    config.entra.credential = Some("managed-identity".into());
    let made =
        postrider_sink_servicebus::ServiceBus::new(&config, std::sync::Arc::new(crate::RealClock));
    let error = made.expect_err("not built in").to_string();
    assert!(error.starts_with("auth: ") && error.contains("--features entra"), "{error}");
}
