//! A certificate authority (CA): signs the certificates of nodes and clients.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use time::{Duration, OffsetDateTime};

use crate::Error;

/// How long before its creation the validity of a certificate starts, because clocks differ.
const CLOCK_DIFFERENCE: Duration = Duration::hours(1);

/// A certificate authority with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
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
    /// Validity in days, from now on.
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
    /// [`Error::Issue`], when one of them cannot be read.
    pub fn open(authority: &Issued) -> Result<Authority, Error> {
        let key = KeyPair::from_pem(&authority.key).map_err(refused)?;
        let issuer = Issuer::from_ca_cert_pem(&authority.certificate, key).map_err(refused)?;
        Ok(Authority { issuer })
    }

    /// Issues a certificate. `now` is the current time in seconds since 1970.
    ///
    /// # Errors
    /// [`Error::Issue`], when a name is not valid or the system provides no random numbers.
    pub fn issue(&self, request: &Request<'_>, now: i64) -> Result<Issued, Error> {
        let mut params = with_hosts(request, now)?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match request.usage {
            Usage::Node => {
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
            }
            Usage::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        let key = KeyPair::generate().map_err(refused)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(refused)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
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

fn refused(error: rcgen::Error) -> Error {
    Error::Issue(error.to_string())
}
