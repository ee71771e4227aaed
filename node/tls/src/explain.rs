//! Explains why a handshake failed, and what to do.

use std::io;

use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};

pub(crate) const VERSION_1: &str = "has the format X.509 version 1; sign its request again with \
    `openssl x509 -req -in NAME.csr -CA ca.crt -CAkey ca.key -out NAME.crt -extfile <(echo \
    basicConstraints=CA:FALSE)`";

/// Like [`explain`], but only if the certificate of the other side was refused.
pub fn explain_certificate(error: &io::Error) -> Option<String> {
    let cause = error.get_ref()?.downcast_ref::<Error>()?;
    explain(error).filter(|_| matches!(cause, Error::InvalidCertificate(_)))
}

/// The reason why the certificates of the two sides do not fit, with what to do. `None` for other
/// errors, such as a broken connection.
pub fn explain(error: &io::Error) -> Option<String> {
    let cause = error.get_ref()?.downcast_ref::<Error>()?;
    let text = match cause {
        Error::InvalidCertificate(why) => format!("its certificate {}", of_certificate(why)),
        Error::NoCertificatesPresented => "it has no certificate; give it one".to_owned(),
        Error::AlertReceived(alert) => format!("it refused our certificate: {}", of_alert(*alert)),
        Error::PeerIncompatible(_) => "it does not support TLS 1.3; upgrade it".to_owned(),
        Error::InvalidMessage(_) => "it does not encrypt its connections; give it a certificate \
             and set its cert_file, key_file and trusted_ca_file"
            .to_owned(),
        _ => return None,
    };
    Some(text)
}

pub(crate) fn of_certificate(why: &CertificateError) -> String {
    match why {
        // The signature is wrong if another authority has the same name as ours.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "was issued by an authority that is not in our trusted_ca_file; add the authority, or \
             issue the certificate again"
                .to_owned()
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "has expired; issue a new one".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet; check the clocks of both computers".to_owned()
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "is not for a node; issue one that is valid for servers and for clients".to_owned()
        }
        CertificateError::Revoked => "is revoked".to_owned(),
        CertificateError::ApplicationVerificationFailure => {
            "has none of the allowed names".to_owned()
        }
        // rustls does not export the type of this error.
        other if format!("{other:?}").contains("UnsupportedCertVersion") => VERSION_1.to_owned(),
        other => format!("is not valid: {other}"),
    }
}

fn of_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::UnknownCA => {
            "the authority that issued it is not in the other node's trusted_ca_file".to_owned()
        }
        AlertDescription::CertificateExpired => "it has expired; issue a new one".to_owned(),
        AlertDescription::CertificateRequired => "we sent none".to_owned(),
        other => format!("{other:?}; see the log of the other node"),
    }
}
