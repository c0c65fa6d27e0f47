//! Fleets on real databases. The tests drive the supervisor, so they can hold it at any step.

mod fixture;
mod members;
mod sleep;
