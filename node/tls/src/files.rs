//! Reads the files with certificates and keys.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer as ListDer, PrivateKeyDer,
};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use x509_parser::parse_x509_crl;

use crate::{Certificate, Error, EtcdRules, standard_pem};

pub(crate) const OWN: &str = "a certificate for this node (`pgraft cert issue` makes one)";
const CERTIFICATE: &str = "a certificate in PEM format (-----BEGIN CERTIFICATE-----)";
const KEY: &str = "a private key in PEM format without a password (-----BEGIN PRIVATE KEY-----)";
/// Labels of blocks with certificates that rustls would skip.
const OTHER_FORMS: [&str; 3] = ["TRUSTED CERTIFICATE", "X509 CERTIFICATE", "PKCS7"];

/// The files of one side of a connection, all in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// Our certificate, followed by the intermediate certificates if there are any.
    pub cert_file: PathBuf,
    /// The private key of our certificate. Only our user and root may have access to it.
    pub key_file: PathBuf,
    /// Certificates of the authorities (CAs) that we trust, one or more.
    pub trusted_ca_file: PathBuf,
    /// Whether [`crate::Tls::acceptor`] refuses clients without a certificate. Connections between
    /// nodes always need certificates on both sides.
    pub client_cert_auth: bool,
    /// The rules of etcd, in place of ours. With them, `trusted_ca_file` can be empty, and anybody
    /// may read the key.
    pub etcd_rules: Option<EtcdRules>,
}

/// The bytes of the files.
#[derive(PartialEq, Eq)]
pub(crate) struct Contents {
    pub(crate) own: Pair,
    pub(crate) outgoing: Option<Pair>,
    trusted: Option<Vec<u8>>,
    revoked: Option<Vec<u8>>,
}

/// A certificate and its key: each file with its bytes.
#[derive(PartialEq, Eq)]
pub(crate) struct Pair([(PathBuf, Vec<u8>); 2]);

impl Files {
    pub(crate) fn read(&self) -> Result<Contents, Error> {
        let rules = self.etcd_rules.as_ref();
        if rules.is_none() {
            check_access(&self.key_file)?;
        }
        let has_authority = rules.is_none() || !self.trusted_ca_file.as_os_str().is_empty();
        let outgoing = rules.and_then(|it| it.outgoing.as_ref());
        Ok(Contents {
            own: Pair::read(&self.cert_file, &self.key_file)?,
            outgoing: outgoing.map(|(cert, key)| Pair::read(cert, key)).transpose()?,
            trusted: has_authority.then(|| read(&self.trusted_ca_file)).transpose()?,
            revoked: rules.and_then(|it| it.crl_file.as_deref()).map(read).transpose()?,
        })
    }

    pub(crate) fn trusted(
        &self,
        contents: &Contents,
    ) -> Result<Vec<CertificateDer<'static>>, Error> {
        let Some(pem) = &contents.trusted else { return Ok(Vec::new()) };
        certificates(&self.trusted_ca_file, pem)
    }

    /// The serial numbers in the list of revoked certificates, which is in PEM or DER format.
    pub(crate) fn revoked(&self, contents: &Contents) -> Result<Vec<Vec<u8>>, Error> {
        let file = self.etcd_rules.as_ref().and_then(|it| it.crl_file.as_deref());
        let Some((file, bytes)) = file.zip(contents.revoked.as_ref()) else {
            return Ok(Vec::new());
        };
        let unusable = |why: String| malformed(file, &why, "a certificate revocation list");
        let pem = standard_pem(bytes).unwrap_or_default();
        let lists: Result<Vec<_>, _> = ListDer::pem_slice_iter(pem.as_bytes()).collect();
        let mut lists = lists.map_err(|error| unusable(error.to_string()))?;
        if lists.is_empty() {
            lists.push(bytes.clone().into());
        }
        let mut serials = Vec::new();
        for list in lists {
            let (_, list) = parse_x509_crl(&list).map_err(|error| unusable(error.to_string()))?;
            serials.extend(list.iter_revoked_certificates().map(|it| it.raw_serial().to_vec()));
        }
        Ok(serials)
    }
}

impl Pair {
    pub(crate) fn read(cert_file: &Path, key_file: &Path) -> Result<Pair, Error> {
        Ok(Pair([(cert_file.to_owned(), read(cert_file)?), (key_file.to_owned(), read(key_file)?)]))
    }

    /// The key with its certificates, and the content of the first one.
    pub(crate) fn load(
        &self,
        provider: &CryptoProvider,
    ) -> Result<(Arc<SingleCertAndKey>, Certificate), Error> {
        let [(cert_file, cert), (key_file, key)] = &self.0;
        let chain = certificates(cert_file, cert)?;
        let own = Certificate::parse(&chain[0]).map_err(|why| malformed(cert_file, &why, OWN))?;
        let pem = standard_pem(key).map_err(|why| malformed(key_file, &why, KEY))?;
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes());
        let key = key.map_err(|error| malformed(key_file, &error.to_string(), KEY))?;
        let key = provider.key_provider.load_private_key(key).map_err(|error| {
            let expected = "an ECDSA, Ed25519 or RSA key of at least 2048 bits";
            malformed(key_file, &error.to_string(), expected)
        })?;
        if key.public_key().is_some_and(|public| *public != own.public_key) {
            return Err(Error::OtherKey {
                cert_file: cert_file.clone(),
                key_file: key_file.clone(),
            });
        }
        let own = Certificate { chain: chain.clone(), ..own };
        Ok((Arc::new(CertifiedKey::new(chain, key).into()), own))
    }
}

#[expect(deprecated, reason = "post-quantum algorithms need aws-lc, which builds for minutes")]
pub(crate) fn provider() -> CryptoProvider {
    ring::default_provider()
}

pub(crate) fn malformed(file: &Path, reason: &str, expected: &'static str) -> Error {
    Error::Malformed { file: file.to_owned(), reason: reason.to_owned(), expected }
}

pub(crate) fn certificates(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let pem = standard_pem(pem).map_err(|why| malformed(file, &why, CERTIFICATE))?;
    if let Some(label) = OTHER_FORMS.iter().find(|it| pem.contains(&format!("BEGIN {it}-"))) {
        let why = format!("a block has the form {label}, which openssl can convert");
        return Err(malformed(file, &why, CERTIFICATE));
    }
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match read {
        Ok(found) if found.is_empty() => Err(malformed(file, "no certificate", CERTIFICATE)),
        Ok(found) => Ok(found),
        Err(error) => Err(malformed(file, &error.to_string(), CERTIFICATE)),
    }
}

pub(crate) fn read(file: &Path) -> Result<Vec<u8>, Error> {
    std::fs::read(file).map_err(|reason| Error::Read { file: file.to_owned(), reason })
}

/// The rule of PostgreSQL's `ssl_key_file`: only the owner may access the key, or, if the owner is
/// root, also a group that may only read it.
fn check_access(key: &Path) -> Result<(), Error> {
    let found = std::fs::metadata(key);
    let found = found.map_err(|reason| Error::Read { file: key.to_owned(), reason })?;
    let forbidden = if found.uid() == 0 { 0o037 } else { 0o077 };
    let mode = found.mode() & 0o777;
    if mode & forbidden == 0 { Ok(()) } else { Err(Error::Exposed { file: key.to_owned(), mode }) }
}
