//! The store against an account that misbehaves on the wire.
//!
//! Only the first response of the account is limited in size; the SDK offers no limit for the rest.

use postrider_servers::hostile::{Attack, Protocol, run_suite};
use postrider_store_cosmos::{CosmosConfig, CosmosStore};

#[tokio::test]
#[ignore = "slow"]
async fn a_hostile_account_is_not_opened() {
    run_suite(Protocol::Http, async |case| {
        let url = format!("AccountEndpoint={}/;AccountKey=YQ==", case.format_url("http", "https"));
        let open = CosmosStore::open(CosmosConfig::new(url, "a", "a"));
        if matches!(case.attack, Attack::EndlessFrameAfterLogin | Attack::FloodAfterLogin) {
            let error = open.await.map(drop).expect_err("it is no account").chain();
            assert!(error.contains("longer than 1 MiB"), "{error}");
            case.peer.assert_bounded();
        } else {
            assert!(!matches!(tokio::time::timeout(case.timeout, open).await, Ok(Ok(_))));
        }
    })
    .await;
}
