//! A cluster's redirections: where `MOVED` and `ASK` point, and how a command follows `ASK`.

use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::cluster::NodeAddress;
use redis::{Cmd, Pipeline, RedisError, RedisFuture, Value};

/// The longest name in DNS, with a port.
const MAX_ADDRESS_BYTES: usize = 260;

/// Returns the node that an error of the node `from` points to.
pub(crate) fn parse_redirect(error: &RedisError, from: &NodeAddress) -> Option<NodeAddress> {
    let (target, _) = error.redirect_node().filter(|(to, _)| to.len() <= MAX_ADDRESS_BYTES)?;
    match target.rsplit_once(':')? {
        // Nodes behind one load balancer announce only their ports.
        ("", port) => Some(NodeAddress::new(from.host(), port.parse().ok()?)),
        _ => target.parse().ok(),
    }
}

/// The connection for one attempt of a command.
pub(crate) struct NodeConnection {
    pub(crate) inner: MultiplexedConnection,
    /// Whether an `ASK` redirection led to this node, so that the command needs `ASKING` first.
    pub(crate) is_asking: bool,
}

impl ConnectionLike for NodeConnection {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        if !self.is_asking {
            return self.inner.req_packed_command(command);
        }
        Box::pin(async move {
            // ASKING covers the next command only, so no other call may come between them.
            let mut both = redis::pipe();
            both.cmd("ASKING").add_command(command.clone());
            let mut answers = self.inner.send_packed_commands(&both, 0, 2).await?.into_iter();
            answers.next().map(Value::extract_error).transpose()?;
            Ok(answers.next().unwrap_or(Value::Nil))
        })
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        pipeline: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        self.inner.req_packed_commands(pipeline, offset, count)
    }

    fn get_db(&self) -> i64 {
        self.inner.get_db()
    }
}
