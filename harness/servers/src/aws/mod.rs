//! Stand-ins for Amazon SQS and SNS: ElasticMQ, moto, and a front that answers as a test decides.
//!
//! Invariant: all of them listen on 127.0.0.1 alone, and accept any keys.

mod front;
mod message;
mod server;

pub use front::{Front, Reply, Request};
pub use message::Message;
pub use server::{
    AwsServer, MOTO_REQUIREMENTS, REGION, format_queue_url, format_topic_arn, install_elasticmq,
    is_elasticmq_installed, is_moto_installed, locate_moto,
};

/// The lines of TOML that keep a sink from looking for real credentials.
pub const LOGIN: &str =
    "region = 'eu-west-1'\naccess_key_id = 'dummy'\nsecret_access_key = 'hunter2'\n";
