//! The encryption that the flags of etcd demand. It is compared with the final settings, because
//! those can also come from the variables and the file of `pgraft node`.

use std::collections::BTreeMap;

use pgraft_node::settings::Settings;

use super::flags::FALSE;

const CLIENT_URLS: [&str; 2] = ["listen-client-urls", "advertise-client-urls"];
const PEER_URLS: [&str; 3] = ["listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster"];

/// The default demands nothing.
#[derive(Debug, Default)]
pub(crate) struct Demands {
    /// A flag, with its value, that demands encrypted connections with clients.
    clients_encrypted: Option<String>,
    /// A flag, with its value, that demands encrypted connections between nodes.
    nodes_encrypted: Option<String>,
    /// `--trusted-ca-file` is given.
    client_certificates: bool,
}

impl Demands {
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

    /// Makes valid settings fulfil the demands.
    ///
    /// # Errors
    /// A message for the operator, if certificates are missing.
    pub(crate) fn enforce(&self, settings: &mut Settings) -> Result<(), String> {
        let certificates = &mut settings.certificates;
        let missing = |flag: &str, peer: &str| {
            format!(
                "{flag} needs certificates: set --{peer}cert-file, --{peer}key-file and \
                 --{peer}trusted-ca-file. `pgraft cert` makes these files; --{peer}auto-tls \
                 does not"
            )
        };
        if let (Some(flag), Ok(None)) = (&self.clients_encrypted, certificates.for_clients()) {
            return Err(missing(flag, ""));
        }
        if let Some(flag) = &self.nodes_encrypted {
            if certificates.for_nodes() == Ok(None) {
                return Err(missing(flag, "peer-"));
            }
            if certificates.allow_unencrypted {
                return Err(format!("{flag} demands encryption; set allow_unencrypted to off"));
            }
        }
        // etcd then checks the certificate of each client, but takes the name in it for that of a
        // user only with --client-cert-auth.
        if self.client_certificates && !certificates.client_cert_auth {
            certificates.client_cert_auth = true;
            settings.certificates_name_users = false;
        }
        Ok(())
    }
}
