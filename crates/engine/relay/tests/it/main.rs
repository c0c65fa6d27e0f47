//! The relay over the memory store and sink, in virtual time.

mod attempts;
mod beginning;
mod cases;
mod controls;
mod costs;
mod delivery;
mod destinations;
mod failures;
mod faults;
mod fixture;
mod groups;
mod hooked;
mod idle;
mod large;
mod letters;
mod once;
mod outages;
mod placement;
mod quotas;
mod readiness;
mod replaying;
mod restores;
mod routes;
mod rules;
mod subscribing;
mod supervision;
