//! Finds the flags of etcd that demand encryption.

use std::collections::BTreeMap;

use super::flags::FALSE;
use crate::serve::Demands;

const CLIENT_URLS: [&str; 2] = ["listen-client-urls", "advertise-client-urls"];
const PEER_URLS: [&str; 3] = ["listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster"];

/// The demands of these flags and their values.
pub(super) fn of(given: &BTreeMap<String, String>) -> Demands {
    let find = |flags: &[&str], demands: fn(&str) -> bool| {
        let mut set = flags.iter().filter_map(|flag| given.get_key_value(*flag));
        set.find(|(_, value)| demands(value)).map(|(flag, value)| format!("--{flag}={value}"))
    };
    let is_https = |urls: &str| urls.to_ascii_lowercase().contains("https://");
    let peer_auth = find(&["peer-client-cert-auth"], |value| !FALSE.contains(&value));
    Demands {
        clients_encrypted: find(&CLIENT_URLS, is_https),
        nodes_encrypted: find(&PEER_URLS, is_https).or(peer_auth),
        client_certificates: given.get("trusted-ca-file").is_some_and(|file| !file.is_empty()),
    }
}
