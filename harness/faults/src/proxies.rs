//! The proxies in front of a database server: one for each relay, and one for the writers.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::proxy::{Direction, Proxy};

use crate::schedule::{Side, WireFault};

/// Nobody listens there.
const NOBODY: ([u8; 4], u16) = ([127, 0, 0, 1], 1);

pub(crate) struct Proxies {
    pub relays: Vec<Proxy>,
    pub writers: Proxy,
    upstream: SocketAddr,
}

impl Proxies {
    pub(crate) fn start(upstream: SocketAddr, relays: usize) -> Result<Self> {
        let proxy = || Proxy::start(upstream).context("start a proxy");
        let relays = (0..relays).map(|_| proxy()).collect::<Result<_>>()?;
        Ok(Self { relays, writers: proxy()?, upstream })
    }

    fn select(&self, whose: Side) -> Vec<&Proxy> {
        match whose {
            Side::Relay(slot) => vec![&self.relays[slot]],
            Side::Relays => self.relays.iter().collect(),
            Side::Writers => vec![&self.writers],
            Side::All => self.relays.iter().chain([&self.writers]).collect(),
        }
    }

    pub(crate) fn disturb(&self, whose: Side, how: WireFault) {
        for proxy in self.select(whose) {
            match how {
                WireFault::Close => proxy.close_all(),
                WireFault::Reset => proxy.reset_all(),
                WireFault::CutAfter(bytes) => proxy.cut_after(Some((Direction::ToClient, bytes))),
                WireFault::BlackHole => proxy.black_hole(),
                WireFault::Freeze => proxy.freeze(),
                WireFault::Delay(milliseconds) => proxy.delay(Duration::from_millis(milliseconds)),
                WireFault::Refuse => {
                    proxy.switch_upstream(NOBODY.into());
                    proxy.reset_all();
                }
            }
        }
    }

    /// Ends a fault.
    pub(crate) fn restore(&self, whose: Side, how: WireFault) {
        for proxy in self.select(whose) {
            proxy.thaw();
            proxy.delay(Duration::ZERO);
            proxy.cut_after(None);
            proxy.switch_upstream(self.upstream);
            if how == WireFault::BlackHole {
                // The ends of connections were swallowed, too.
                proxy.close_all();
            }
        }
    }

    /// Closes all connections, and leads new ones to another server.
    pub(crate) fn switch_upstream(&mut self, upstream: SocketAddr) {
        self.upstream = upstream;
        for proxy in self.select(Side::All) {
            proxy.switch_upstream(upstream);
            proxy.close_all();
        }
    }
}
