//! A certificate authority (CA): signs the certificates of nodes and clients.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType, SubjectPublicKeyInfo,
};
use time::{Duration, OffsetDateTime};
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::etcd_rules::has_signed;
use crate::files::provider;
use crate::{Certificate, Error, date};

/// How long before its creation the validity of a certificate starts, because clocks differ.
const CLOCK_DIFFERENCE: Duration = Duration::hours(1);

/// A certificate authority with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: Certificate,
}

/// A new certificate with its private key, both in PEM format.
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// Its private key. Keep it secret.
    pub key: String,
}

/// What a certificate is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// A node: it accepts connections and connects to others.
    Node,
    /// A client. Nodes do not accept it as one of them.
    Client,
}

/// The content of a new certificate.
#[derive(Clone, Debug)]
pub struct Request<'a> {
    /// Name of the node or the client: the common name of the certificate.
    pub name: &'a str,
    /// Host names and IP addresses at which clients reach the node.
    pub hosts: &'a [String],
    /// What the certificate is for.
    pub usage: Usage,
    /// Validity in days, from now on. It ends no later than that of the authority.
    pub days: u32,
}

impl Authority {
    /// Creates an authority, and returns its certificate and key. `now` is the current time in
    /// seconds since 1970.
    ///
    /// # Errors
    /// [`Error::Issue`], when the name is not valid or the system provides no random numbers.
    pub fn create(name: &str, days: u32, now: i64) -> Result<Issued, Error> {
        let mut params = params(name, days, now)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().map_err(refused)?;
        let certificate = params.self_signed(&key).map_err(refused)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// An existing authority, from its certificate and key in PEM format.
    ///
    /// # Errors
    /// [`Error::Issue`], when one of them cannot be read, or they do not belong together.
    pub fn open(authority: &Issued) -> Result<Authority, Error> {
        let key = KeyPair::from_pem(&authority.key).map_err(refused)?;
        let certificate = Certificate::from_pem(&authority.certificate).map_err(Error::Issue)?;
        if key.subject_public_key_info() != certificate.public_key {
            let why = "the key of the authority does not belong to its first certificate";
            return Err(Error::Issue(why.to_owned()));
        }
        let issuer = Issuer::from_ca_cert_pem(&authority.certificate, key).map_err(refused)?;
        Ok(Authority { issuer, certificate })
    }

    /// The end of the authority's validity, in seconds since 1970.
    pub fn expires(&self) -> i64 {
        self.certificate.expires
    }

    /// Issues a certificate. `now` is the current time in seconds since 1970.
    ///
    /// # Errors
    /// [`Error::Issue`], when a name is not valid or the system provides no random numbers.
    pub fn issue(&self, request: &Request<'_>, now: i64) -> Result<Issued, Error> {
        let key = KeyPair::generate().map_err(refused)?;
        Ok(Issued { certificate: self.sign(request, &key, now)?, key: key.serialize_pem() })
    }

    /// Returns a certificate in PEM format with the key, the names and the usage of `old`.
    ///
    /// # Errors
    /// [`Error::Issue`], when this authority has not issued `old`, or a name would be lost.
    pub fn renew(&self, old: &Certificate, days: u32, now: i64) -> Result<String, Error> {
        let (own, parsed) = (parse(&self.certificate.chain[0])?, parse(&old.chain[0])?);
        let (message, signature) = (parsed.tbs_certificate.as_ref(), &parsed.signature_value.data);
        if !has_signed(&own, provider().signature_verification_algorithms.all, message, signature) {
            return Err(Error::Issue("the old one is of another authority".to_owned()));
        }
        let others = parsed.subject_alternative_name().ok().flatten();
        let is_ours = !old.is_authority
            && parsed.subject().iter_attributes().count() == 1
            && others.map_or(0, |it| it.value.general_names.len()) == old.hosts.len()
            && parsed
                .extended_key_usage()
                .is_ok_and(|it| it.is_some_and(|it| it.value.client_auth));
        let Some(name) = old.common_name.as_deref().filter(|_| is_ours) else {
            return Err(Error::Issue("another program has made the old one".to_owned()));
        };
        let usage = if old.for_servers { Usage::Node } else { Usage::Client };
        let key = SubjectPublicKeyInfo::from_der(&old.public_key).map_err(refused)?;
        self.sign(&Request { name, hosts: &old.hosts, usage, days }, &key, now)
    }

    fn sign(
        &self,
        request: &Request<'_>,
        key: &impl PublicKeyData,
        now: i64,
    ) -> Result<String, Error> {
        if self.expires() < now {
            return Err(Error::Issue(format!(
                "the authority has expired on {}; create a new one with `pgraft cert init`",
                date(self.expires())
            )));
        }
        let mut params = with_hosts(request, now)?;
        let excess = params.not_after.unix_timestamp() - self.expires();
        params.not_after -= Duration::seconds(excess.max(0));
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match request.usage {
            Usage::Node => {
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
            }
            Usage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        Ok(params.signed_by(key, &self.issuer).map_err(refused)?.pem())
    }

    /// Makes a certificate that is its own authority. `now` is the time in seconds since 1970.
    ///
    /// # Errors
    /// As [`Authority::issue`].
    pub fn self_signed(request: &Request<'_>, now: i64) -> Result<Issued, Error> {
        let key = KeyPair::generate().map_err(refused)?;
        let certificate = with_hosts(request, now)?.self_signed(&key).map_err(refused)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }
}

fn with_hosts(request: &Request<'_>, now: i64) -> Result<CertificateParams, Error> {
    let mut params = params(request.name, request.days, now)?;
    for host in request.hosts {
        params.subject_alt_names.push(match host.parse() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => {
                let name = host.as_str().try_into();
                SanType::DnsName(name.map_err(|error| {
                    Error::Issue(format!("{host:?} is not a host name: {error}"))
                })?)
            }
        });
    }
    Ok(params)
}

fn params(name: &str, days: u32, now: i64) -> Result<CertificateParams, Error> {
    let now = OffsetDateTime::from_unix_timestamp(now)
        .map_err(|error| Error::Issue(format!("the clock of this computer is wrong: {error}")))?;
    let end = now.checked_add(Duration::days(i64::from(days))).filter(|end| end.year() < 9999);
    let end = end.ok_or_else(|| Error::Issue(format!("{days} days are too many")))?;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now - CLOCK_DIFFERENCE;
    params.not_after = end;
    Ok(params)
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    Ok(X509Certificate::from_der(der).map_err(|error| Error::Issue(error.to_string()))?.1)
}

fn refused(error: rcgen::Error) -> Error {
    Error::Issue(error.to_string())
}
