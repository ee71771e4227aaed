//! The configurations of rustls for `pgraft etcd`, and for a client of etcd.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};

use crate::Error;
use crate::etcd_rules::{EtcdRules, Verifier};
use crate::files::{self, Pair};

/// Where Debian, Red Hat and SUSE keep the authorities that the system trusts.
const SYSTEM_FILES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

/// The file with the authorities that the system trusts.
pub fn system_authorities() -> PathBuf {
    let usual = SYSTEM_FILES.into_iter().find(|file| Path::new(file).exists());
    let chosen = std::env::var_os("SSL_CERT_FILE").filter(|file| !file.is_empty());
    chosen.map_or_else(|| usual.unwrap_or(SYSTEM_FILES[0]).into(), PathBuf::from)
}

pub(crate) fn verifier(
    rules: &EtcdRules,
    trusted: Vec<CertificateDer<'static>>,
    revoked: Vec<Vec<u8>>,
    provider: &Arc<CryptoProvider>,
) -> Verifier {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted.iter().cloned());
    let usual = WebPkiClientVerifier::builder_with_provider(roots.clone().into(), provider.clone());
    let (usual, algorithms) = (usual.build().ok(), provider.signature_verification_algorithms);
    Verifier {
        rules: rules.clone(),
        checks_host: false,
        trusted,
        roots,
        usual,
        revoked,
        algorithms,
    }
}

/// The algorithms and the versions that clients may use. Without a usable cipher suite for TLS 1.2,
/// they need TLS 1.3.
pub(crate) fn for_clients(
    rules: &EtcdRules,
    mut provider: CryptoProvider,
) -> (CryptoProvider, Vec<&'static SupportedProtocolVersion>) {
    // Go has two names for the suites with ChaCha20.
    let is_named = |name: &str| {
        rules.cipher_suites.iter().any(|it| it == name || format!("{it}_SHA256") == name)
    };
    provider.cipher_suites.retain(|suite| {
        suite.tls13().is_some()
            || rules.cipher_suites.is_empty()
            || suite.suite().as_str().is_some_and(is_named)
    });
    let versions = match rules.only_version.as_deref() {
        Some("TLS1.2") => vec![&TLS12],
        Some(_) => vec![&TLS13],
        None => vec![&TLS13, &TLS12],
    };
    (provider, versions)
}

/// Encrypts the connections of a client of etcd, as `etcdctl` does.
#[derive(Clone, Debug)]
pub struct EtcdClient(Arc<ClientConfig>);

impl EtcdClient {
    /// Without `trusted`, every server is accepted. `own` are a certificate and its key.
    ///
    /// # Errors
    /// [`Error`], when a file cannot be read, or is not what it should be.
    pub fn new(trusted: Option<&Path>, own: Option<(&Path, &Path)>) -> Result<EtcdClient, Error> {
        let provider = Arc::new(files::provider());
        let rules = EtcdRules { accepts_anybody: trusted.is_none(), ..EtcdRules::default() };
        let read = |file| files::certificates(file, &files::read(file)?);
        let authorities = trusted.map(read).transpose()?.unwrap_or_default();
        let verifier = verifier(&rules, authorities, Vec::new(), &provider);
        let verifier = Verifier { checks_host: trusted.is_some(), ..verifier };
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let config = config.with_safe_default_protocol_versions().expect("ring has both");
        let config = config.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match own {
            Some((cert_file, key_file)) => config
                .with_client_cert_resolver(Pair::read(cert_file, key_file)?.load(&provider)?.0),
            None => config.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(EtcdClient(Arc::new(config)))
    }

    /// Encrypts a connection to a host.
    ///
    /// # Errors
    /// When the handshake fails.
    pub async fn connect<S>(&self, host: &str, stream: S) -> io::Result<tokio_rustls::TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        Ok(TlsConnector::from(Arc::clone(&self.0)).connect(host, stream).await?.into())
    }
}
