//! Tests that start servers, or install several times.

mod copies;
mod servers;
