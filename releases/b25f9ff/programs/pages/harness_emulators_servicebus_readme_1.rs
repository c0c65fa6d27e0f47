use std::time::Duration;
use postrider_servicebus_emulator::{Config, Emulator, Entity, Error, condition};

#[tokio::main]
async fn main() -> Result<(), Error> {
    let contacts = Entity {
        requires_session: true,
        duplicate_detection_window: Some(Duration::from_secs(600)),
        ..Entity::default()
    };
    let emulator = Emulator::start(Config::default().with_queue("contacts", contacts)).await?;

    // Give emulator.connection_string() to the client, and inject faults:
    let faults = emulator.faults();
    faults.reject_next("contacts", 3, condition::SERVER_BUSY);
    faults.lose_confirmations("contacts", 1);
    faults.set_latency(Duration::from_millis(20));

    // Then check which messages arrived, and how:
    assert!(emulator.entity("contacts").messages().is_empty());
    assert_eq!(emulator.entity("contacts").counts().round_trips, 0);

    // Advance the emulator's clock instead of waiting for a window to end.
    emulator.advance(Duration::from_secs(601));
    emulator.stop().await;
    Ok(())
}
