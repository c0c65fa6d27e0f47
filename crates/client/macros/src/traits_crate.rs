//! Finds the name by which the user's code reaches the derived traits.
//!
//! Invariant: it names a crate that the compiler was given. `Cargo.toml` cannot tell that, because
//! a dependency there may be optional, for tests only, or renamed in the workspace.

use std::path::Path;

use proc_macro2::{Ident, Span, TokenStream};
use quote::quote;

/// The crates that export the traits. The last one has none for entities.
const CRATES: [&str; 3] = ["postrider", "postrider_unit_of_work", "postrider_app"];

/// Returns the path of that crate, such as `::postrider_app`.
pub(crate) fn find_path() -> TokenStream {
    let name = choose(&read_arguments()).unwrap_or_else(guess);
    let name = Ident::new(&name, Span::call_site());
    quote!(::#name)
}

/// Returns the compiler's arguments. `@FILE` stands for that file's lines.
fn read_arguments() -> Vec<String> {
    let expand = |argument: String| match argument.strip_prefix('@').map(std::fs::read_to_string) {
        Some(Ok(text)) => text.lines().map(str::to_owned).collect(),
        _ => vec![argument],
    };
    std::env::args_os().map(|text| text.to_string_lossy().into_owned()).flat_map(expand).collect()
}

/// Reads arguments of `--extern`, such as `renamed=deps/libpostrider_app-1a2b.rlib`.
fn choose(arguments: &[String]) -> Option<String> {
    let find_name = |wanted: &str, argument: &str| {
        let (name, path) = argument.trim_start_matches("--extern=").split_once('=')?;
        let file = Path::new(path).file_stem()?.to_str()?.strip_prefix("lib")?;
        let name = name.rsplit(':').next()?;
        let is_library = path.ends_with(".rlib") || path.ends_with(".rmeta");
        (is_library && file.split('-').next() == Some(wanted)).then(|| name.to_owned())
    };
    CRATES.iter().find_map(|wanted| arguments.iter().find_map(|one| find_name(wanted, one)))
}

/// An editor expands macros without the compiler. A wrong guess there only costs completions.
fn guess() -> String {
    let folder = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default();
    let manifest = std::fs::read_to_string(Path::new(&folder).join("Cargo.toml"));
    let manifest = manifest.unwrap_or_default().replace('-', "_");
    let named = CRATES.iter().rev().find(|name| manifest.contains(*name));
    (*named.unwrap_or(&CRATES[0])).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_is_that_of_a_library_in_the_compilers_arguments() {
        for (arguments, expected) in [
            ("--extern postrider_app=a/libpostrider_app-1.rmeta", Some("postrider_app")),
            ("--extern=priv:events=a=b/libpostrider_app-1.rlib", Some("events")),
            ("a=libpostrider_app-1.rlib --extern relay=libpostrider-2.rlib", Some("relay")),
            ("--extern postrider=libother-1.rlib --extern c=libpostrider_core-1.rlib", None),
            ("-L dependency=deps/libpostrider", None),
        ] {
            let arguments = Vec::from_iter(arguments.split(' ').map(str::to_owned));
            assert_eq!(choose(&arguments).as_deref(), expected, "{arguments:?}");
        }
    }
}
