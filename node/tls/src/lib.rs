//! Encrypted connections: between nodes, TLS 1.3 with certificates on both sides.
//!
//! [`Tls`] holds the certificates of this node. [`Tls::accept`] and [`Tls::connect`] are for
//! connections between nodes; [`Tls::acceptor`] is for servers with clients of other programs.
//! [`Authority`] issues certificates.
//!
//! This crate opens no sockets. It does not know which names belong to the members of a cluster:
//! callers compare the names in the [`Certificate`] of the other side.
#![warn(missing_docs)]

mod authority;
mod certificate;
mod error;
mod etcd_configs;
mod etcd_rules;
mod explain;
mod files;
mod pem;
mod tls;
mod validity;
mod verifier;

pub use authority::{Authority, Issued, Request, Usage};
pub use certificate::Certificate;
pub use error::Error;
pub use etcd_configs::{EtcdClient, system_authorities};
pub use etcd_rules::EtcdRules;
pub use explain::{explain, explain_certificate};
pub use files::Files;
pub use pem::standard_pem;
pub use tls::{Tls, TlsStream};
pub use validity::{Audience, date};
