//! The console and its API, on the real binary.

mod access;
mod api;
mod browser;
mod cost;
#[cfg(feature = "demo-sqlite")]
mod demo;
mod evidence;
mod explanations;
mod fixture;
mod groups;
mod rules;
mod search;
mod story;
#[cfg(unix)]
mod stuck;
mod tasks;
