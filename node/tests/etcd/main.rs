//! Tests of etcd's API with real `pgraft node` processes: the gRPC services with generated clients,
//! the JSON gateway with plain HTTP, and the program `etcdctl` if it is installed.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod answers;
mod certificates;
#[path = "../processes/cluster.rs"]
#[expect(dead_code, reason = "the other tests use the rest")]
mod cluster;
mod deployments;
mod encryption;
mod excluded;
mod gateway;
mod http;
mod import;
mod keys;
mod leases;
mod limits;
mod members;
mod monitoring;
mod permissions;
mod quota;
mod restrictions;
mod service;
mod setup;
mod watches;
