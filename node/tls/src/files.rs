//! Reads the files with certificates and keys.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::{Error, standard_pem};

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
}

/// The bytes of the files.
#[derive(PartialEq, Eq)]
pub(crate) struct Contents {
    cert: Vec<u8>,
    key: Vec<u8>,
    trusted: Vec<u8>,
}

impl Files {
    pub(crate) fn read(&self) -> Result<Contents, Error> {
        check_access(&self.key_file)?;
        Ok(Contents {
            cert: read(&self.cert_file)?,
            key: read(&self.key_file)?,
            trusted: read(&self.trusted_ca_file)?,
        })
    }

    /// Our certificate, and intermediate certificates.
    pub(crate) fn chain(&self, contents: &Contents) -> Result<Vec<CertificateDer<'static>>, Error> {
        certificates(&self.cert_file, &contents.cert)
    }

    pub(crate) fn trusted(
        &self,
        contents: &Contents,
    ) -> Result<Vec<CertificateDer<'static>>, Error> {
        certificates(&self.trusted_ca_file, &contents.trusted)
    }

    pub(crate) fn key(&self, contents: &Contents) -> Result<PrivateKeyDer<'static>, Error> {
        let pem =
            standard_pem(&contents.key).map_err(|why| malformed(&self.key_file, &why, KEY))?;
        PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .map_err(|error| malformed(&self.key_file, &error.to_string(), KEY))
    }
}

pub(crate) fn malformed(file: &Path, reason: &str, expected: &'static str) -> Error {
    Error::Malformed { file: file.to_owned(), reason: reason.to_owned(), expected }
}

fn certificates(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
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

fn read(file: &Path) -> Result<Vec<u8>, Error> {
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
