//! A route's console, `/readyz` and `/metrics`, as routes of your own axum service.

pub use postrider_console::router;
