//! Checks certificates as etcd does, which accepts more than rustls.

use std::path::PathBuf;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime,
};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use crate::Certificate;

/// The meaning of etcd's flags for the connections with clients, or for those between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdRules {
    /// Every certificate is accepted, so connections are only encrypted.
    pub accepts_anybody: bool,
    /// A node that connects needs no certificate for its address.
    pub skips_addresses: bool,
    /// The certificate and the key for connecting to other nodes, if they are others.
    pub outgoing: Option<(PathBuf, PathBuf)>,
    /// A list of revoked certificates.
    pub crl_file: Option<PathBuf>,
    /// If there are any, a certificate must have one of these common names.
    pub common_names: Vec<String>,
    /// If there are any, a certificate must be valid for one of these hosts.
    pub hosts: Vec<String>,
    /// The only version that clients may use, as in `TLS1.3`.
    pub only_version: Option<String>,
    /// If there are any, clients of TLS 1.2 must use one of these cipher suites.
    pub cipher_suites: Vec<String>,
}

/// Checks the certificates of servers and of clients.
#[derive(Debug)]
pub(crate) struct Verifier {
    pub(crate) rules: EtcdRules,
    /// A server needs a certificate for the host that was dialled.
    pub(crate) checks_host: bool,
    pub(crate) trusted: Vec<CertificateDer<'static>>,
    pub(crate) roots: RootCertStore,
    /// The check of rustls for clients; `None` without authorities.
    pub(crate) usual: Option<std::sync::Arc<dyn ClientCertVerifier>>,
    /// The serial numbers of revoked certificates.
    pub(crate) revoked: Vec<Vec<u8>>,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    Ok(X509Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?.1)
}

/// Whether the key in `signer` has signed the message, with one of the algorithms.
pub(crate) fn has_signed(
    signer: &X509Certificate<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = &signer.public_key().subject_public_key.data;
    algorithms.iter().any(|it| it.verify_signature(key, message, signature).is_ok())
}

impl Verifier {
    /// `usual` checks a certificate that needs no exception.
    fn verify(
        &self,
        der: &CertificateDer<'_>,
        now: UnixTime,
        usual: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.rules.accepts_anybody {
            return Ok(());
        }
        let parsed = parse(der)?;
        let content = Certificate::parse(der).map_err(|_| CertificateError::BadEncoding)?;
        if self.trusted.iter().any(|it| it == der) || self.has_issued_version_1(&parsed) {
            match i64::try_from(now.as_secs()).unwrap_or(i64::MAX) {
                now if now < content.valid_from => Err(CertificateError::NotValidYet)?,
                now if now > content.expires => Err(CertificateError::Expired)?,
                _ => {}
            }
        } else {
            usual()?;
        }
        if self.revoked.iter().any(|serial| serial == parsed.raw_serial()) {
            Err(CertificateError::Revoked)?;
        }
        let EtcdRules { common_names, hosts, .. } = &self.rules;
        let has_name = content.common_name.as_ref().is_some_and(|it| common_names.contains(it));
        if !(common_names.is_empty() || has_name)
            || !(hosts.is_empty() || hosts.iter().any(|host| content.is_for_host(host)))
        {
            Err(CertificateError::ApplicationVerificationFailure)?;
        }
        Ok(())
    }

    /// rustls cannot read X.509 version 1. It has no extensions, so only its signature matters.
    fn has_issued_version_1(&self, certificate: &X509Certificate<'_>) -> bool {
        let (message, signature) =
            (certificate.tbs_certificate.as_ref(), &certificate.signature_value);
        certificate.version() == X509Version::V1
            && self.trusted.iter().filter_map(|der| parse(der).ok()).any(|authority| {
                authority.subject().as_raw() == certificate.issuer().as_raw()
                    && authority.name_constraints().is_ok_and(|it| it.is_none())
                    && has_signed(&authority, self.algorithms.all, message, &signature.data)
            })
    }

    fn verify_tls12(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let found = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        match has_signed(&parse(der)?, found.map_or(&[], |it| it.1), message, signed.signature()) {
            true => Ok(HandshakeSignatureValid::assertion()),
            false => Err(CertificateError::BadSignature.into()),
        }
    }

    fn verify_tls13(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let parsed = parse(der)?;
        let key = parsed.public_key().raw.into();
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

/// The methods that the traits for both sides have.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            der: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verify_tls12(message, der, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            der: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.verify_tls13(message, der, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(der, now, || {
            let (parsed, all) = (ParsedCertificate::try_from(der)?, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, all)
        })?;
        if self.checks_host {
            verify_server_name(&ParsedCertificate::try_from(der)?, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.usual.as_ref().map_or(&[], |usual| usual.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(der, now, || {
            let usual = self.usual.as_ref().ok_or(CertificateError::UnknownIssuer)?;
            usual.verify_client_cert(der, intermediates, now).map(drop)
        })?;
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}
