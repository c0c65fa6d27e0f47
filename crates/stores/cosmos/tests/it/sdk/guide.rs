//! Runs the code blocks of `samples/cosmos/README.md`.

use postrider_servers::cosmos_sdk::Sdk;

use super::fixture::Fixture;
use super::run::Script;

const PAGE: &str = include_str!("../../../../../../samples/cosmos/README.md");

/// The page's one block in a language.
fn find_block(language: &str) -> &'static str {
    let start = format!("```{language}\n");
    let (_, rest) = PAGE.split_once(&start).expect("the page has such a block");
    let (block, after) = rest.split_once("```\n").expect("the block ends");
    assert!(!after.contains(&start), "one block alone");
    block
}

async fn assert_renames_contact(sdk: Sdk, name: &str, text: String) {
    let fixture = Fixture::new().await;
    fixture.create_contact("ContactCreatedEvent").await;
    assert!(Script::new(sdk, name, &text).run(&fixture).await.is_empty());
    let contact = fixture.read_contact().await;
    assert_eq!(contact["data"]["name"]["firstName"], "Jane");
    assert_eq!(contact["lastSeq"], 2);
    let events = fixture.read_events().await;
    assert_eq!(events.len(), 2);
    assert_eq!(events[1].event_type().as_str(), "ContactNameUpdatedEvent");
    assert_eq!(events[1].key().as_str(), "c1");
    let payload: serde_json::Value =
        serde_json::from_slice(events[1].payload()).expect("the payload is JSON");
    assert_eq!(payload["name"]["lastName"], "Doe");
}

#[tokio::test]
async fn the_batch_in_python_saves_a_change_and_its_event() {
    let text =
        format!("{}\nrename(\"c1\", \"Jane\", \"Doe\")\nprint(\"done\")\n", find_block("python"));
    assert_renames_contact(Sdk::Python, "guide.py", text).await;
}

#[tokio::test]
async fn the_batch_in_javascript_saves_a_change_and_its_event() {
    let end =
        "await rename(\"c1\", \"Jane\", \"Doe\");\nconsole.log(\"done\");\nprocess.exit(0);\n";
    let text = format!("{}\n{end}", find_block("javascript"));
    assert_renames_contact(Sdk::JavaScript, "guide.mjs", text).await;
}
