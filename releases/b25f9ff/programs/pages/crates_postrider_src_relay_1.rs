use postrider::relay::embedded;
use postrider::sinks::jsonl::JsonLines;
use postrider::sqlite::{SqliteConfig, SqliteStore};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
let folder = tempfile::tempdir()?;
let path = folder.path().join("shop.db");
let store = SqliteStore::open(SqliteConfig::new(path)).await?;
let log = JsonLines::to_writer(std::io::stdout())?;
let stop = async { /* for example `tokio::signal::ctrl_c().await` */ };
embedded(store).sink("log", log)?.run_until(stop).await?;
Ok(())
}
