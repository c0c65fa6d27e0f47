//! Runs what configuration files describe, as the binary does, within your own program.

#[doc(inline)]
pub use postrider_adapter as kind;
#[doc(inline)]
pub use postrider_host::{
    Fleet, FleetHandle, Reason, Route, RouteHandle, RouteOptions, config, control, fleet,
    run_routes,
};
#[doc(inline)]
pub use postrider_kinds::KINDS;
