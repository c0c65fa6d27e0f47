//! Tests reads and commits with unreachable regions, missing responses and lagging replicas.
//!
//! Invariant: whatever a commit returns, the container has both the change and its event, or
//! neither.

use std::time::Duration;

use postrider_core::{DocumentBatch, DocumentError, DocumentRead, DocumentStore, ErrorKind};
use postrider_servers::cosmos::Cosmos;
use postrider_servers::wait::Wait;
use postrider_store_cosmos::CosmosStore;

use super::fixture::{CONTAINER, DATABASE, Fixture, config, create, event, replace};

/// Longest wait for anything that must happen.
const DEADLINE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(50);

async fn save(store: &CosmosStore, data: &str) -> Result<(), DocumentError> {
    let operations = vec![replace(data, None)];
    let events = vec![event("Changed")];
    let batch = DocumentBatch { partition_key: "c1".to_owned(), operations, events };
    store.commit(batch).await.map(drop)
}

#[tokio::test]
async fn commits_go_on_in_the_region_that_takes_writes_now() {
    let regions = ["--region", "East US", "--region", "West US"];
    let account = Cosmos::start_with(&regions).expect("the emulator starts");
    for container in [CONTAINER, "leases"] {
        account.create_container(DATABASE, container, 2).expect("it is new");
    }
    let mut config = config(&account);
    config.preferred_regions = vec!["East US".to_owned(), "West US".to_owned()];
    let store = CosmosStore::open(config).await.expect("the store opens");
    let fixture = Fixture { account, store };
    fixture.save(create("0"), vec![event("Created")]).await;
    fixture.account.write_region("West US").expect("it takes writes");
    let wait = Wait::new("the other region takes writes", DEADLINE).every(PAUSE);
    let mut saved = 0;
    while saved < 3 {
        match save(&fixture.store, "1").await {
            Ok(()) => saved += 1,
            Err(DocumentError::Store(error)) => {
                assert_eq!(error.kind(), ErrorKind::Transient, "{error:?}");
                wait.pause_async().await.expect("in time");
            }
            Err(error) => panic!("nobody else writes: {error:?}"),
        }
    }
    fixture.account.take_region_offline("East US").expect("it goes");
    save(&fixture.store, "2").await.expect("saved without it");
    assert_eq!(fixture.read_numbers().await, [1, 2, 3, 4, 5]);
    assert_eq!(fixture.read_last_number().await, Some(5));
}

/// The region that takes writes is gone without a word, so that nobody refuses a write: the account
/// is looked at again within seconds, not at the SDK's next look in five minutes.
#[tokio::test]
async fn commits_go_on_when_the_region_that_took_writes_is_gone() {
    let regions = ["--region", "East US", "--region", "West US"];
    let account = Cosmos::start_with(&regions).expect("the emulator starts");
    for container in [CONTAINER, "leases"] {
        account.create_container(DATABASE, container, 2).expect("it is new");
    }
    let store = CosmosStore::open(config(&account)).await.expect("the store opens");
    let fixture = Fixture { account, store };
    fixture.save(create("0"), vec![event("Created")]).await;
    fixture.account.take_region_offline("East US").expect("it goes");
    let wait = Wait::new("the other region is asked", DEADLINE).every(PAUSE);
    while let Err(error) = save(&fixture.store, "1").await {
        let DocumentError::Store(error) = error else { panic!("nobody else writes: {error:?}") };
        assert_eq!(error.kind(), ErrorKind::Transient, "{error:?}");
        wait.pause_async().await.expect("in time");
    }
    assert_eq!(fixture.read_numbers().await, [1, 2]);
}

#[tokio::test]
async fn a_replica_that_is_behind_is_not_taken_for_a_missing_document() {
    let fixture = Fixture::new().await;
    fixture.save(create("1"), vec![]).await;
    let session = format!(
        r#"{{"region": "East US", "database": "{DATABASE}", "container": "{CONTAINER}",
            "partitionKey": "c1"}}"#
    );
    fixture.account.send_command("POST", "session", &session).expect("a session");
    match fixture.store.read("c1", "c1", None).await {
        Ok(DocumentRead::Found(document)) => assert_eq!(document.data, "1"),
        Err(error) => assert_eq!(error.kind(), ErrorKind::Transient, "{error:?}"),
        Ok(other) => panic!("it is there: {other:?}"),
    }
}

/// A server that takes a batch, carries it out, and says nothing for as long as anybody would wait.
#[tokio::test]
async fn a_batch_without_an_answer_is_looked_for_and_saved_once() {
    let fixture = Fixture::new().await;
    let etag = fixture.save(create("1"), vec![event("Created")]).await;
    let silence = r#"{"operation": "batch", "carriedOut": true, "delayMs": 600000, "count": 1000}"#;
    fixture.account.add_fault(silence).expect("a fault");
    let events = vec![event("Changed")];
    // Nobody said so, but it was: the store looks.
    let saved = fixture.commit(vec![replace("2", Some(&etag))], events.clone()).await;
    let saved = saved.expect("saved");
    assert_eq!(fixture.read("c1").await.expect("there").etag, saved[0].etag);
    fixture.account.clear_faults().expect("cleared");
    let again = fixture.commit(vec![replace("2", Some(&etag))], events).await.expect("saved");
    assert_eq!(again, saved);
    assert_eq!(fixture.read_numbers().await, [1, 2]);
}

/// The same without its being carried out.
#[tokio::test]
async fn a_batch_without_an_answer_has_an_end() {
    let fixture = Fixture::new().await;
    let etag = fixture.save(create("1"), vec![event("Created")]).await;
    let silence = r#"{"operation": "batch", "delayMs": 600000, "count": 1000}"#;
    fixture.account.add_fault(silence).expect("a fault");
    let refused = fixture.commit(vec![replace("2", Some(&etag))], vec![event("Changed")]).await;
    let Err(DocumentError::Store(error)) = refused else { panic!("{refused:?}") };
    assert_eq!(error.kind(), ErrorKind::Transient, "{error:?}");
    assert_eq!(fixture.read("c1").await.expect("there").data, "1");
    assert_eq!(fixture.read_numbers().await, [1]);
}

/// What a test leaves behind when it is killed.
#[test]
fn an_account_ends_with_the_process_that_started_it() {
    use std::process::{Command, Stdio};
    let program = postrider_servers::cosmos::find_program().expect("it is built");
    let mut command = Command::new(program);
    command.arg("--with-parent").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut process = command.spawn().expect("it starts");
    drop(process.stdin.take());
    assert!(process.wait().expect("it ends").success());
}
