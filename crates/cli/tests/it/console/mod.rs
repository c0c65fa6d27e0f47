//! The console and its API, on the real binary.

mod access;
mod api;
mod browser;
mod cost;
mod evidence;
mod fixture;
mod groups;
mod rules;
mod slow;
mod tasks;
