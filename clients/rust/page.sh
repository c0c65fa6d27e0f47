# Builds the package of docs/languages/rust.md and samples/axum against the files of
# `cargo package`, and runs it.
tar -xf "$PACKAGE"
sed -i 's/git = "[^"]*"/version = "*"/' Cargo.toml
cat >> Cargo.toml <<'END'
postgres = "0.19"
reqwest = { version = "0.13", default-features = false }
sqlx = { version = "0.9", default-features = false, features = ["migrate", "postgres", "runtime-tokio"] }
diesel_migrations = "2.4"
sea-orm-migration = { version = "2", default-features = false, features = ["sqlx-postgres"] }
[features]
default = ["postrider-app/sqlx", "postrider-app/feed"]
[profile.dev]
debug = false
[patch.crates-io]
END
for file in *.crate; do
  tar -xzf "$file"
  echo "${file%-*} = { path = '${file%.crate}' }" >> Cargo.toml
done
cp "$SOURCE/Cargo.lock" .
. ./migrate.sh
psql -c 'CREATE TABLE orders (id bigint); CREATE TABLE shipments (order_id bigint NOT NULL, carrier text)'
psql -c "CREATE DATABASE ${PGDATABASE}_sqlx" -c "CREATE DATABASE ${PGDATABASE}_sea"

mkdir -p tests sqlx diesel/2027-01-01-000000_postrider
cp postrider.sql sqlx/1_postrider.sql
cp postrider.sql diesel/2027-01-01-000000_postrider/up.sql
cp "$SOURCE/page_test.rs" tests/page.rs
# The page's reader has no main function, so this program calls it in place of the receiver's.
sed -e 's/^async fn main/pub async fn serve/' -e 's|"https://orders.example/feed"|\&std::env::var("FEED_URL").unwrap()|' \
  src/bin/shipping.rs > src/bin/reader.rs
cat >> src/bin/reader.rs <<'END'
#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let db = Database::connect(std::env::var("DATABASE_URL")?).await?;
    Err(follow(db, &std::env::var("FEED_TOKEN")?).await.into())
}
END
cargo test --offline --test page
cargo test --offline --lib
# A release's page builds in the same folder, while these two may still be under test.
cp "$CARGO_TARGET_DIR"/debug/{shipping,reader} .

"$CARGO_TARGET_DIR/debug/orders" &
trap 'kill $!; wait $! || true' EXIT
curl --fail --silent --retry 30 --retry-connrefused --retry-delay 1 -X POST "127.0.0.1:$PORT/orders/42"
