//! Errors of certificate files. Each message names the file, the reason, and what to do.

use std::io;
use std::path::PathBuf;

/// Why certificates cannot be used or issued.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read.
    #[error("read {file}: {reason}; check the path, and that the user of the node may read it")]
    Read {
        /// The file.
        file: PathBuf,
        /// The reason.
        reason: io::Error,
    },
    /// Other users can read the private key.
    #[error(
        "private key {file}: other users may access it (mode {mode:04o}); run `chmod 600 {file}`"
    )]
    Exposed {
        /// The file.
        file: PathBuf,
        /// Its access mode.
        mode: u32,
    },
    /// A file does not contain what it should.
    #[error("{file}: {reason}; it must contain {expected}")]
    Malformed {
        /// The file.
        file: PathBuf,
        /// The reason.
        reason: String,
        /// What the file must contain.
        expected: &'static str,
    },
    /// The certificate and the private key do not belong together.
    #[error(
        "the private key in {key_file} does not belong to the first certificate in {cert_file}; \
         copy both files from the same folder"
    )]
    OtherKey {
        /// The file with the certificate.
        cert_file: PathBuf,
        /// The file with the private key.
        key_file: PathBuf,
    },
    /// The other side would refuse a certificate.
    #[error("the certificate in {file} {reason}")]
    Refused {
        /// The file with the certificate.
        file: PathBuf,
        /// The reason, and what to do.
        reason: String,
    },
    /// A certificate cannot be issued.
    #[error("issue a certificate: {0}")]
    Issue(String),
}
