//! The real binary, as a person or a program meets it.
//!
//! Invariant: each test has a folder and ports of its own, and leaves nothing behind.
//!
//! A module that sends signals or starts a shell is for Unix only.

#![cfg_attr(windows, expect(dead_code, reason = "some supporting code serves only those modules"))]

#[cfg(all(unix, feature = "webhook"))]
mod admin;
#[cfg(all(unix, feature = "postgres", feature = "webhook"))]
mod adopted_schedules;
#[cfg(all(unix, feature = "postgres"))]
mod aged;
#[cfg(all(unix, feature = "default"))]
mod alerts;
#[cfg(feature = "postgres")]
mod approval;
#[cfg(all(unix, feature = "nats", feature = "rabbitmq", feature = "redis"))]
mod brokers;
mod config;
#[cfg(all(unix, feature = "default"))]
mod console;
#[cfg(all(unix, feature = "default"))]
mod control;
#[cfg(all(unix, feature = "postgres"))]
mod copies;
#[cfg(all(unix, feature = "cosmos", feature = "demo-sqlite"))]
mod cosmos;
#[cfg(unix)]
mod dead_letters;
#[cfg(all(unix, feature = "demo-sqlite"))]
mod demo;
#[cfg(all(unix, feature = "demo-sqlite"))]
mod demo_browser;
#[cfg(all(unix, feature = "full", feature = "demo"))]
mod demo_databases;
#[cfg(all(unix, feature = "default"))]
mod doctor;
#[cfg(all(unix, feature = "postgres"))]
mod drain;
#[cfg(unix)]
mod escapes;
#[cfg(all(unix, feature = "full"))]
mod exit_codes;
#[cfg(unix)]
mod failures;
mod feed;
#[cfg(unix)]
mod filters;
#[cfg(all(unix, feature = "postgres", feature = "webhook"))]
mod giving_way;
mod harness;
#[cfg(feature = "postgres")]
mod health;
#[cfg(feature = "postgres")]
mod init_inbox;
#[cfg(feature = "postgres")]
mod init_sql;
#[cfg(unix)]
mod input;
#[cfg(feature = "webhook")]
#[cfg(all(unix, feature = "kafka"))]
mod kafka;
#[cfg(all(unix, feature = "postgres", feature = "webhook"))]
mod monitoring;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(all(unix, feature = "postgres", feature = "webhook"))]
mod names;
#[cfg(all(unix, feature = "nats"))]
mod nats;
#[cfg(all(unix, feature = "full"))]
mod neighbours;
#[cfg(all(unix, feature = "webhook"))]
mod once;
#[cfg(all(unix, feature = "default"))]
mod operate;
#[cfg(all(unix, feature = "full"))]
mod operator_schedules;
#[cfg(unix)]
mod pending_and_pruning;
#[cfg(all(unix, feature = "postgres"))]
mod postgres;
#[cfg(all(unix, feature = "postgres"))]
mod postgres_changes;
#[cfg(all(unix, feature = "postgres"))]
mod postgres_services;
#[cfg(all(unix, feature = "postgres"))]
mod postgres_shared_server;
#[cfg(feature = "postgres")]
mod postgres_unused_slots;
#[cfg(feature = "postgres")]
mod postgres_upgrade;
#[cfg(all(unix, feature = "postgres"))]
mod postgres_wal;
#[cfg(all(unix, feature = "postgres"))]
mod postgres_wal_adopted;
mod preview;
#[cfg(all(unix, feature = "default"))]
mod probe;
#[cfg(feature = "postgres")]
mod prometheus;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(feature = "default")]
mod recipes;
#[cfg(all(unix, feature = "redis"))]
mod redis;
#[cfg(feature = "redis")]
mod redis_tokens;
#[cfg(all(unix, feature = "full"))]
mod releases;
#[cfg(all(unix, feature = "postgres"))]
mod remove;
#[cfg(feature = "postgres")]
mod replay;
#[cfg(all(unix, feature = "postgres", feature = "webhook"))]
mod rolling_upgrade;
#[cfg(unix)]
mod run;
#[cfg(unix)]
mod serve;
#[cfg(all(unix, feature = "servicebus"))]
mod servicebus;
#[cfg(all(feature = "nats", feature = "redis", feature = "webhook"))]
mod shared_clients;
#[cfg(all(unix, feature = "postgres", feature = "webhook"))]
mod shop;
mod sqlite_copies;
#[cfg(all(unix, feature = "demo-sqlite", feature = "sqlserver"))]
mod sqlserver;
#[cfg(all(unix, feature = "postgres", feature = "webhook"))]
mod surfaces;
#[cfg(feature = "default")]
mod tls;
#[cfg(feature = "default")]
mod tls_listener;
#[cfg(all(unix, feature = "otlp"))]
mod traces;
#[cfg(unix)]
mod unread_log;
mod usage;
#[cfg(all(unix, feature = "postgres"))]
mod verify;
#[cfg(all(unix, feature = "default"))]
mod weak;
#[cfg(all(unix, feature = "oauth", feature = "webhook"))]
mod webhook_tokens;
