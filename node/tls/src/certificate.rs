//! Reads the names and the validity of a certificate.

use std::net::IpAddr;

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// The content of a certificate. Its signature is not checked here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The common name. In the certificate of an etcd client, it is the name of the user.
    pub common_name: Option<String>,
    /// The common name, and then the other DNS names, without duplicates. IP addresses are not
    /// included.
    pub names: Vec<String>,
    /// Start of the validity, in seconds since 1970.
    pub valid_from: i64,
    /// End of the validity, in seconds since 1970.
    pub expires: i64,
    /// Whether the certificate may be used by servers. Certificates of nodes may, certificates of
    /// clients may not.
    pub for_servers: bool,
    /// Whether it may sign other certificates.
    pub is_authority: bool,
    /// The DNS names and IP addresses among its alternative names.
    pub(crate) hosts: Vec<String>,
    pub(crate) public_key: Vec<u8>,
    pub(crate) is_version_1: bool,
    pub(crate) proof: Proof,
    /// This certificate, and those of its issuers that are sent with it.
    pub(crate) chain: Vec<CertificateDer<'static>>,
}

/// What the certificate of a member must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proof {
    Name,
    /// Its name, or the host of its address.
    Address,
    /// The same, unless it has no hosts. The members have separate certificates as clients.
    AddressIfAny,
    Nothing,
}

impl Certificate {
    /// Reads a certificate.
    ///
    /// # Errors
    /// A message, when `der` is not a certificate.
    pub fn parse(der: &CertificateDer<'_>) -> Result<Certificate, String> {
        let (_, parsed) =
            X509Certificate::from_der(der).map_err(|error| format!("not X.509: {error}"))?;
        let common = parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok());
        let mut names: Vec<String> = common.map(str::to_owned).collect();
        let (common_name, mut hosts) = (names.first().cloned(), Vec::new());
        for extension in parsed.extensions() {
            let ParsedExtension::SubjectAlternativeName(other) = extension.parsed_extension()
            else {
                continue;
            };
            for name in &other.general_names {
                hosts.extend(host_in(name));
                if let GeneralName::DNSName(name) = name
                    && !names.iter().any(|known| known == name)
                {
                    names.push((*name).to_owned());
                }
            }
        }
        let usage = parsed.extended_key_usage().map_err(|error| error.to_string())?;
        Ok(Certificate {
            common_name,
            names,
            valid_from: parsed.validity().not_before.timestamp(),
            expires: parsed.validity().not_after.timestamp(),
            for_servers: usage.is_none_or(|usage| usage.value.any || usage.value.server_auth),
            is_authority: parsed.is_ca(),
            hosts,
            public_key: parsed.public_key().raw.to_vec(),
            is_version_1: parsed.version() == X509Version::V1,
            proof: Proof::Name,
            chain: vec![der.clone().into_owned()],
        })
    }

    /// Reads the first certificate of a text in PEM format.
    ///
    /// # Errors
    /// A message, when there is none.
    pub fn from_pem(pem: &str) -> Result<Certificate, String> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes());
        Certificate::parse(&der.map_err(|error| format!("no certificate: {error}"))?)
    }

    /// Whether the certificate contains this name, exactly as written.
    pub fn has_name(&self, name: &str) -> bool {
        self.names.iter().any(|known| known == name)
    }

    /// Whether the other side of a connection may be the member with this name and address. While
    /// the name is not known, it is empty, and each node of the cluster is accepted.
    pub fn is_of_member(&self, name: &str, address: &str) -> bool {
        let is_named = name.is_empty() || self.has_name(name);
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        match self.proof {
            Proof::Name => self.for_servers && is_named,
            Proof::Address => self.for_servers && (is_named || self.is_for_host(host)),
            Proof::AddressIfAny => is_named || self.hosts.is_empty() || self.is_for_host(host),
            Proof::Nothing => true,
        }
    }

    pub(crate) fn is_for_host(&self, host: &str) -> bool {
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
        let host = address.map_or(host.trim_end_matches('.').to_owned(), |it| it.to_string());
        let parent = host.split_once('.').filter(|_| address.is_none());
        let wildcard = parent.map(|(_, parent)| format!("*.{parent}"));
        let mut names = wildcard.iter().chain([&host]);
        names.any(|name| self.hosts.iter().any(|known| known.eq_ignore_ascii_case(name)))
    }
}

fn host_in(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let short = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = short.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            Some(address.ok()?.to_canonical().to_string())
        }
        _ => None,
    }
}
