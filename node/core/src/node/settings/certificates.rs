//! The settings for encrypted connections.

use std::path::{Path, PathBuf};

use pgraft_tls::Files;

use super::SettingsError;

/// The settings for encrypted connections. An empty path means that the setting is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateSettings {
    /// Certificate of this node. Without it, connections are not encrypted.
    pub cert_file: PathBuf,
    /// Private key of the certificate.
    pub key_file: PathBuf,
    /// Certificates of the authorities whose certificates this node accepts.
    pub trusted_ca_file: PathBuf,
    /// Used between nodes in place of `cert_file`.
    pub peer_cert_file: PathBuf,
    /// Used between nodes in place of `key_file`.
    pub peer_key_file: PathBuf,
    /// Used between nodes in place of `trusted_ca_file`.
    pub peer_trusted_ca_file: PathBuf,
    /// Whether clients of etcd need a certificate.
    pub client_cert_auth: bool,
    /// Whether connections to nodes without certificates are allowed.
    pub allow_unencrypted: bool,
    /// Replaces the files above. Only `pgraft etcd` sets it.
    pub chosen: Option<Box<ChosenFiles>>,
}

/// The files for both kinds of connections; `None` if they are not encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChosenFiles {
    /// For connections between nodes.
    pub nodes: Option<Files>,
    /// For connections with clients of etcd.
    pub clients: Option<Files>,
}

impl CertificateSettings {
    /// The files for connections between nodes; `None` if they are not encrypted.
    ///
    /// # Errors
    /// [`SettingsError::Certificates`], when only some of the three files are set.
    pub fn for_nodes(&self) -> Result<Option<Files>, SettingsError> {
        if let Some(chosen) = &self.chosen {
            return Ok(chosen.nodes.clone());
        }
        let or = |peer: &Path, general: &Path| {
            let peer_is_set = !peer.as_os_str().is_empty();
            if peer_is_set { peer.to_owned() } else { general.to_owned() }
        };
        self.files(
            or(&self.peer_cert_file, &self.cert_file),
            or(&self.peer_key_file, &self.key_file),
            or(&self.peer_trusted_ca_file, &self.trusted_ca_file),
        )
    }

    /// The files for connections with clients of etcd; `None` if they are not encrypted.
    ///
    /// # Errors
    /// When only some of the three files are set, or none although clients need a certificate.
    pub fn for_clients(&self) -> Result<Option<Files>, SettingsError> {
        if let Some(chosen) = &self.chosen {
            return Ok(chosen.clients.clone());
        }
        let (cert, key) = (self.cert_file.clone(), self.key_file.clone());
        match self.files(cert, key, self.trusted_ca_file.clone())? {
            None if self.client_cert_auth => Err(SettingsError::ClientCertAuth),
            files => Ok(files),
        }
    }

    fn files(
        &self,
        cert_file: PathBuf,
        key_file: PathBuf,
        trusted_ca_file: PathBuf,
    ) -> Result<Option<Files>, SettingsError> {
        let files = [
            ("cert_file", &cert_file),
            ("key_file", &key_file),
            ("trusted_ca_file", &trusted_ca_file),
        ];
        let empty = files.iter().filter(|(_, path)| path.as_os_str().is_empty());
        let missing: Vec<&'static str> = empty.map(|(name, _)| *name).collect();
        match missing[..] {
            [] => {
                let client_cert_auth = self.client_cert_auth;
                Ok(Some(Files {
                    cert_file,
                    key_file,
                    trusted_ca_file,
                    client_cert_auth,
                    etcd_rules: None,
                }))
            }
            [_, _, _] => Ok(None),
            [first, ..] => Err(SettingsError::Certificates(first)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_three_files_are_needed() {
        let mut settings = CertificateSettings::default();
        assert_eq!(settings.for_nodes(), Ok(None));
        settings.cert_file = PathBuf::from("node1.crt");
        settings.trusted_ca_file = PathBuf::from("ca.crt");
        let error = settings.for_nodes().unwrap_err();
        assert!(error.to_string().contains("setting key_file is empty"), "{error}");
        settings.key_file = PathBuf::from("node1.key");
        assert!(settings.for_nodes().unwrap().is_some());
    }

    #[test]
    fn clients_need_no_certificate_if_the_node_has_none() {
        let settings = CertificateSettings { client_cert_auth: true, ..Default::default() };
        assert_eq!(settings.for_clients(), Err(SettingsError::ClientCertAuth));
    }

    #[test]
    fn the_files_for_peers_replace_the_general_ones() {
        let general = CertificateSettings {
            cert_file: PathBuf::from("a.crt"),
            key_file: PathBuf::from("a.key"),
            trusted_ca_file: PathBuf::from("ca.crt"),
            peer_trusted_ca_file: PathBuf::from("peers.crt"),
            ..CertificateSettings::default()
        };
        let nodes = general.for_nodes().unwrap().unwrap();
        assert_eq!(nodes.cert_file, PathBuf::from("a.crt"));
        assert_eq!(nodes.trusted_ca_file, PathBuf::from("peers.crt"));
        let clients = general.for_clients().unwrap().unwrap();
        assert_eq!(clients.trusted_ca_file, PathBuf::from("ca.crt"));
    }
}
