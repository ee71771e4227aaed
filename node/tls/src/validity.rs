//! Finds the time at which a chain of certificates stops working, and writes such times.

use time::OffsetDateTime;
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The longest chain that is followed. Authorities can sign each other in a circle.
const DEPTH_MAX: usize = 8;

/// The other side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Nodes and gates. They ignore the dates of a trusted authority.
    Nodes,
    /// Other programs. Most of them also refuse an expired authority.
    Clients,
}

/// The date in UTC of a time in seconds since 1970, for example `2031-05-17`.
pub fn date(seconds: i64) -> String {
    let time = OffsetDateTime::from_unix_timestamp(seconds);
    time.map_or_else(|_| seconds.to_string(), |it| it.date().to_string())
}

pub(crate) fn parsed<'a>(all: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    all.iter().filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1)).collect()
}

pub(crate) fn end_of(certificate: &X509Certificate<'_>) -> i64 {
    certificate.validity().not_after.timestamp()
}

/// The earliest expiry on the way from the first certificate to its authority. Of several ways, the
/// one that lasts longest counts. Certificates that are not on the way do not count.
pub(crate) fn expiry(
    chain: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
    audience: Audience,
) -> i64 {
    let issuers = Issuers { sent: parsed(chain), trusted: parsed(trusted), audience };
    issuers.sent.first().map_or(i64::MAX, |own| issuers.end(own, DEPTH_MAX))
}

struct Issuers<'a> {
    sent: Vec<X509Certificate<'a>>,
    trusted: Vec<X509Certificate<'a>>,
    audience: Audience,
}

impl Issuers<'_> {
    fn end(&self, of: &X509Certificate<'_>, depth: usize) -> i64 {
        let is_issuer = |it: &&X509Certificate<'_>| it.subject().as_raw() == of.issuer().as_raw();
        if depth == 0 || is_issuer(&of) {
            return end_of(of);
        }
        let trusted = self.trusted.iter().filter(is_issuer).map(|it| match self.audience {
            Audience::Nodes => i64::MAX,
            Audience::Clients => end_of(it),
        });
        let sent = self.sent.iter().filter(is_issuer).map(|it| self.end(it, depth - 1));
        end_of(of).min(trusted.chain(sent).max().unwrap_or(i64::MAX))
    }
}
