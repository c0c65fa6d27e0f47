//! Tests that the store and Microsoft's clients for Python and JavaScript can read each other's
//! writes.

mod fixture;
mod guide;
mod run;

use postrider_servers::cosmos_sdk::Sdk;

use fixture::Fixture;
use run::Script;

async fn run_steps(sdk: Sdk) -> Vec<String> {
    let fixture = Fixture::new().await;
    fixture.create_contact("Created").await;
    let (name, text) = match sdk {
        Sdk::Python => ("steps.py", include_str!("../../sdk/steps.py")),
        Sdk::JavaScript => ("steps.mjs", include_str!("../../sdk/steps.mjs")),
    };
    let printed = Script::new(sdk, name, text).run(&fixture).await;
    assert_eq!(fixture.read_last_number().await, 3);
    let events = fixture.read_events().await;
    let actions: Vec<&str> = events.iter().map(|event| event.event_type().as_str()).collect();
    assert_eq!(actions, ["Created", "FromSdk", "AfterSplit"], "as the store's own feed has them");
    printed
}

#[tokio::test]
async fn the_client_for_python_reads_and_writes_the_same_container() {
    let printed = run_steps(Sdk::Python).await;
    let expected = ["seen Created FromSdk", "seen AfterSplit", "no patches in batches: 400"];
    assert_eq!(printed, expected);
}

#[tokio::test]
async fn the_client_for_javascript_reads_and_writes_the_same_container() {
    let printed = run_steps(Sdk::JavaScript).await;
    let expected = ["seen Created FromSdk", "seen AfterSplit", "no patches in batches: 400"];
    assert_eq!(printed, expected);
}
