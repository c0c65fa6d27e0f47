//! The dumps of databases in `harness/releases`, which are stored compressed.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../releases");

/// Returns the text of a release's dump, such as `sqlite.dump`.
///
/// # Panics
///
/// If the release has no such dump.
pub fn read(release: &str, name: &str) -> String {
    let path = format!("{RELEASES}/{release}/stores/{name}.gz");
    let text = File::open(&path).and_then(|file| io::read_to_string(GzDecoder::new(file)));
    text.unwrap_or_else(|error| panic!("read {path}: {error}"))
}

/// Returns a script that restores a release's PostgreSQL database, without firing its triggers.
pub fn read_postgres(release: &str) -> String {
    let parts = ["postgres-schema.psql", "postgres-rows.psql"].map(|name| read(release, name));
    parts.join("SET session_replication_role = replica;\n")
}

/// Saves a dump in the folder of a release that is being frozen.
///
/// # Panics
///
/// If the file cannot be written.
pub fn write(folder: &Path, name: &str, text: &str) {
    let stores = folder.join("stores");
    std::fs::create_dir_all(&stores).expect("the folder is created");
    let file = File::create(stores.join(format!("{name}.gz"))).expect("the dump is created");
    let mut encoder = GzEncoder::new(file, Compression::best());
    encoder.write_all(text.as_bytes()).and_then(|()| encoder.finish()).expect("the dump is saved");
}
