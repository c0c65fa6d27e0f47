//! Instructions and allocations for each event, as callgrind counts them in the relay's process.
//!
//! Invariant: a figure is the difference between a long and a short drain, so the start and the
//! end of the process do not count.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use tempfile::{NamedTempFile, TempPath};

use super::comparison::{Comparison, Programs};
use crate::fixtures::as_f64;

const SHORT_EVENTS: u64 = 1_000;
/// The value of `PR_GET_AUXV`, as it stands in x86-64 code.
const AUXV_REQUEST: &[u8] = b"VXUA";
const CALLGRIND: &str = "valgrind --tool=callgrind --compress-strings=no --separate-recs=1";
const ALLOCATING: [&str; 7] =
    ["malloc", "mallocx", "calloc", "realloc", "rallocx", "posix_memalign", "aligned_alloc"];

/// What a process has done in user space, its C libraries included.
#[derive(Debug, PartialEq)]
pub(super) struct Counts {
    pub(super) instructions: f64,
    pub(super) allocations: f64,
}

pub(super) fn has_valgrind() -> bool {
    Command::new("valgrind").arg("--version").output().is_ok()
}

/// Returns the counts for one of so many events, by side and run.
pub(super) async fn measure(comparison: &Comparison<'_>, events: u64) -> Result<Vec<Vec<Counts>>> {
    let Programs { bench, binary, baseline } = comparison.programs;
    let [bench, binary, baseline] =
        [bench, binary, baseline].map(|file| file.map(copy_for_valgrind).transpose());
    let copies = [bench?, binary?, baseline?];
    let [bench, binary, baseline] = copies.each_ref().map(Option::as_deref);
    let profile = NamedTempFile::new()?.into_temp_path();
    let profiler = format!("{CALLGRIND} --quiet --callgrind-out-file={}", profile.display());
    let comparison = Comparison {
        programs: Programs { bench, binary, baseline },
        profiler: Some(&profiler),
        has_cold_run: false,
        ..*comparison
    };
    let short = count(&comparison, &profile, SHORT_EVENTS).await?;
    let mut long = count(&comparison, &profile, SHORT_EVENTS + events).await?;
    for (long, short) in long.iter_mut().flatten().zip(short.iter().flatten()) {
        long.instructions = (long.instructions - short.instructions) / as_f64(events);
        long.allocations = (long.allocations - short.allocations) / as_f64(events);
    }
    Ok(long)
}

async fn count(
    comparison: &Comparison<'_>,
    profile: &Path,
    events: u64,
) -> Result<Vec<Vec<Counts>>> {
    let backlog = super::make_backlog(comparison.measured, events).await?;
    let count = async |side, name: &str| {
        let running = comparison.start(side, &backlog, name).await?;
        running.watch(comparison.place, name, events).await?;
        running.end()?;
        comparison.place.remove(name).await?;
        let text = std::fs::read_to_string(profile).context("read callgrind's profile")?;
        parse_profile(&text).context("callgrind saw no allocation; use a binary with symbols")
    };
    let counts = comparison.take_turns(&format!("count-{events}"), count).await?;
    backlog.drop_slots().await?;
    Ok(counts)
}

fn parse_profile(text: &str) -> Option<Counts> {
    let parse =
        |line: &str, key: &str| line.strip_prefix(key)?.split(' ').next()?.parse::<f64>().ok();
    let calls = text.lines().zip(text.lines().skip(1)).filter_map(|(callee, calls)| {
        // jemalloc's functions have a prefix.
        let name = callee.strip_prefix("cfn=")?.trim_start_matches("_rjem_");
        parse(calls, "calls=").filter(|_| ALLOCATING.contains(&name))
    });
    Some(Counts {
        instructions: text.lines().find_map(|line| parse(line, "summary: "))?,
        allocations: calls.reduce(|sum, calls| sum + calls)?,
    })
}

/// Valgrind 3.19 crashes a program that uses `PR_GET_AUXV`, as rustix does. The copy asks for an
/// unknown option instead, so rustix falls back to `/proc`.
fn copy_for_valgrind(program: &Path) -> Result<TempPath> {
    let mut code = std::fs::read(program).with_context(|| format!("read {}", program.display()))?;
    for end in AUXV_REQUEST.len()..=code.len() {
        if code[..end].ends_with(AUXV_REQUEST) {
            code[end - 1] += 1;
        }
    }
    let copy = NamedTempFile::new()?.into_temp_path();
    std::fs::write(&copy, code)?;
    std::fs::set_permissions(&copy, program.metadata()?.permissions())?;
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_calls_of_all_allocating_functions_are_added() {
        let text = "summary: 900\nfn=main\ncfn=malloc\ncalls=3 0\n0 60\ncfn=free\ncalls=7 0\n0 70\n\
                    cfn=_rjem_realloc\ncalls=2 0\n0 80\n";
        assert_eq!(parse_profile(text), Some(Counts { instructions: 900.0, allocations: 5.0 }));
        assert_eq!(parse_profile("summary: 900\n"), None);
    }
}
