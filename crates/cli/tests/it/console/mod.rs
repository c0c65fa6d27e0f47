//! The console and its API, on the real binary.

mod access;
mod api;
mod browser;
mod cost;
mod evidence;
mod explanations;
mod fixture;
mod groups;
mod rules;
mod search;
mod story;
mod tasks;
