use postrider::feed_client::{CancellationToken, FeedClient, FeedConfig, FileCursors, Page};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let config = FeedConfig::new("https://orders.example/feed")
    .token(std::env::var("FEED_TOKEN")?)
    .parameter("topic", "orders");
let handler = |page: Page| async move {
    for event in page.decode()? {
        println!("{} {:?}", event.event_type, event.subject);
    }
    Ok(())
};
let stop = CancellationToken::new();
FeedClient::new(config)?.run(FileCursors::open("cursors.json")?, handler, stop).await?;
Ok(())
}
