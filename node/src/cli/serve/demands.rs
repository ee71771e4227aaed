//! The encryption that the flags of etcd demand. It is compared with the final settings, because
//! those can also come from the variables and the file of `pgraft node`.

use pgraft_node::settings::Settings;

/// The default demands nothing.
#[derive(Debug, Default)]
pub(crate) struct Demands {
    /// A flag, with its value, that demands encrypted connections with clients.
    pub(crate) clients_encrypted: Option<String>,
    /// A flag, with its value, that demands encrypted connections between nodes.
    pub(crate) nodes_encrypted: Option<String>,
    /// `--trusted-ca-file` is given.
    pub(crate) client_certificates: bool,
}

impl Demands {
    /// Makes valid settings fulfil the demands.
    ///
    /// # Errors
    /// A message for the operator, if certificates are missing.
    pub(super) fn enforce(&self, settings: &mut Settings) -> Result<(), String> {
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
