fn main() {
use postrider::sqlserver::{Outbox, SqlServerConfig, SqlServerStore};
use postrider::{ContentType, EventType, Key, NewEvent, Topic};

async fn f() -> Result<(), Box<dyn std::error::Error>> {
let url = std::env::var("DATABASE_URL")?;
let store = SqlServerStore::open(SqlServerConfig::new(url)).await?;

let event = NewEvent::builder(
    Key::new("order-42")?,
    Topic::new("orders")?,
    EventType::new("OrderPlaced")?,
)
.payload(ContentType::new("application/json")?, r#"{"total": 1999}"#)
.build()?;

let mut client = store.connect().await?;
client.begin_transaction().await?;
client.execute("update orders set state = 'placed' where id = @P1", &[&42i64]).await?;
Outbox::default().append(&mut client, &[event]).await?;
client.commit_transaction().await?;
store.ring(); // wakes a relay in this process
Ok(()) }
}
