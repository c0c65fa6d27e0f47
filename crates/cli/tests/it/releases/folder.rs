//! The folders of `harness/releases`, each with the dumps that one release's binary has made.

use std::path::{Path, PathBuf};

use postrider_servers::dumps;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../harness/releases");

/// A folder of `harness/releases`.
pub(super) struct Folder {
    pub(super) name: String,
    /// Whether `cargo xtask freeze` is writing it.
    is_freezing: bool,
}

impl Folder {
    /// Returns the folder that is being frozen, if there is one.
    pub(super) fn find_freezing() -> Option<Self> {
        let name = std::env::var("POSTRIDER_FREEZE_FOLDER").ok()?;
        Some(Self { name, is_freezing: true })
    }

    /// Returns the folder that is being frozen, unless it has this file already.
    pub(super) fn find_lacking(file: &str) -> Option<Self> {
        Self::find_freezing().filter(|folder| !folder.has(file))
    }

    /// Lists the folders that have this file. While one is being frozen, it lists no other.
    pub(super) fn list_with(file: &str) -> Vec<Self> {
        if let Some(folder) = Self::find_freezing() {
            return Vec::from_iter(folder.has(file).then_some(folder));
        }
        let entries = std::fs::read_dir(RELEASES).expect("listed").flatten();
        let names = entries.map(|entry| entry.file_name().display().to_string());
        let all = names.map(|name| Self { name, is_freezing: false });
        let found: Vec<_> = all.filter(|folder| folder.has(file)).collect();
        assert!(!found.is_empty(), "no folder of harness/releases/ has {file}");
        found
    }

    fn locate(&self, file: &str) -> PathBuf {
        Path::new(RELEASES).join(&self.name).join("stores").join(file)
    }

    pub(super) fn has(&self, file: &str) -> bool {
        self.locate(file).exists()
    }

    pub(super) fn read(&self, file: &str) -> String {
        let text = std::fs::read_to_string(self.locate(file));
        text.unwrap_or_else(|error| {
            panic!("read {file} of harness/releases/{}: {error}", self.name)
        })
    }

    pub(super) fn write(&self, file: &str, text: &str) {
        let path = self.locate(file);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
        std::fs::write(path, text).expect("written");
    }

    pub(super) fn read_dump(&self, name: &str) -> String {
        dumps::read(&self.name, name)
    }

    pub(super) fn write_dump(&self, name: &str, text: &str) {
        dumps::write(&Path::new(RELEASES).join(&self.name), name, text);
    }

    /// Returns what the release's binary observed. While the folder is being frozen, that binary is
    /// the one that runs, so a missing file gets `observed`.
    pub(super) fn read_expected(&self, file: &str, observed: &str) -> String {
        if self.is_freezing && !self.has(file) {
            self.write(file, observed);
        }
        self.read(file)
    }
}
