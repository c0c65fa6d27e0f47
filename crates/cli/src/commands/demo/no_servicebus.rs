//! Replaces `servicebus.rs` in a build that has the feature `demo-sqlite` but not `demo`.

use std::sync::Arc;

use anyhow::{Result, bail};
use postrider_console::Demo;
use postrider_core::Feed;
use tokio_util::sync::CancellationToken;

use crate::output::Output;

/// An uninhabited type: in this build, `start` always fails.
pub(super) enum Bus {}

impl Bus {
    pub(super) async fn start(_: bool, _: &CancellationToken) -> Result<Self> {
        bail!("this build has no Service Bus emulator; build postrider with `--features demo`")
    }

    pub(super) async fn watch(&mut self, _: Arc<dyn Feed>) -> Result<()> {
        match *self {}
    }

    pub(super) fn list_addresses(&self) -> Vec<(&'static str, String)> {
        match *self {}
    }

    pub(super) fn describe_sink(&self) -> String {
        match *self {}
    }

    pub(super) async fn print(&mut self, _: &Demo, _: Output) -> Result<()> {
        match *self {}
    }

    pub(super) async fn verify(&mut self, _: Output) -> Result<()> {
        match *self {}
    }
}
