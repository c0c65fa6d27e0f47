# Builds the kit's copy of samples/consumers/consumer.rs.
# shellcheck shell=bash
cat > Cargo.toml <<END
[package]
name = "consumer"
edition = "2024"
[[bin]]
name = "consumer"
path = "consumer.rs"
[dependencies]
postrider-app = { path = "$SOURCE/../../crates/client/app", features = ["sqlx"] }
async-nats = { version = "0.53", default-features = false, features = ["jetstream", "server_2_10"] }
futures-util = "0.3"
rdkafka = { version = "0.40", features = ["zstd"] }
sqlx = { version = "0.9", default-features = false, features = ["postgres", "runtime-tokio"] }
tokio = { version = "1", features = ["macros", "rt-multi-thread", "signal"] }
[lints.rust]
warnings = "deny"
[profile.dev]
debug = false
END
cp "$SOURCE/Cargo.lock" .
cargo build --offline
cp "$CARGO_TARGET_DIR/debug/consumer" .
