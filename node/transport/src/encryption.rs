//! Encrypts connections between nodes, and checks the names in certificates.

use std::io::{Cursor, ErrorKind};

use pgraft_tls::{Certificate, Tls, explain};
use pgraft_watch as watch;
use tokio::io::AsyncReadExt;

use crate::connection_error::ConnectionError;
use crate::directory::Peer;
use crate::encryption_setting::Encryption;
use crate::net::any_net::Stream;
use crate::wire::frame::{FrameError, HEADER_BYTES};

/// Whether these are the first bytes of a TLS connection: a handshake record of any version. A
/// greeting that begins with them would be longer than [`crate::limits::GREETING_BYTES_MAX`].
fn is_tls(begin: [u8; 3]) -> bool {
    begin[..2] == [0x16, 0x03] && begin[2] != 0
}

/// Waits until the setting is changed.
pub(crate) async fn changed(changes: &mut watch::Receiver<Encryption>) -> ConnectionError {
    if changes.changed().await.is_err() {
        return ConnectionError::Stopping;
    }
    ConnectionError::Renewed
}

/// A connection, and the certificate of the other side if the connection is encrypted.
pub(crate) struct MaybeEncrypted {
    pub(crate) stream: Box<dyn Stream>,
    pub(crate) certificate: Option<Certificate>,
}

/// Encrypts an outbound connection, if there are certificates.
pub(crate) async fn connect(
    tls: Option<&Tls>,
    stream: impl Stream + 'static,
) -> Result<MaybeEncrypted, ConnectionError> {
    let Some(tls) = tls else {
        return Ok(MaybeEncrypted { stream: Box::new(stream), certificate: None });
    };
    let (stream, certificate) = tls.connect(stream).await.map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => ConnectionError::NoTls,
        _ => FrameError::Io(error).into(),
    })?;
    Ok(MaybeEncrypted { stream: Box::new(stream), certificate: Some(certificate) })
}

/// Encrypts an inbound connection, if the other side wants this.
pub(crate) async fn accept(
    encryption: &Encryption,
    mut stream: impl Stream + 'static,
) -> Result<MaybeEncrypted, ConnectionError> {
    let Some(tls) = encryption.tls() else {
        return Ok(MaybeEncrypted { stream: Box::new(stream), certificate: None });
    };
    let mut begin = [0; 3];
    stream.read_exact(&mut begin).await.map_err(FrameError::Io)?;
    let (read, write) = tokio::io::split(stream);
    let stream = tokio::io::join(Cursor::new(begin).chain(read), write);
    if !is_tls(begin) {
        return Ok(MaybeEncrypted { stream: Box::new(stream), certificate: None });
    }
    let (stream, certificate) = tls.accept(stream).await.map_err(FrameError::Io)?;
    Ok(MaybeEncrypted { stream: Box::new(stream), certificate: Some(certificate) })
}

/// Checks that the other side may use the name of a member. While this node does not know the
/// member or its name, each node of the cluster is accepted.
///
/// # Errors
/// [`ConnectionError::WrongCertificate`].
pub(crate) fn check_name(
    certificate: Option<&Certificate>,
    member: Option<&Peer>,
) -> Result<(), ConnectionError> {
    let Some(certificate) = certificate else { return Ok(()) };
    let (name, address) = member.map_or(("", ""), |it| (&it.name, &it.address));
    if certificate.is_of_member(name, address) {
        return Ok(());
    }
    let found = if certificate.for_servers { "" } else { "a client, " };
    let found = format!("{found}{}", certificate.names.join(", "));
    Err(ConnectionError::WrongCertificate { found, wanted: name.to_owned() })
}

/// Replaces an error with a clearer one if a certificate caused it, or if only one side encrypts.
pub(crate) fn explain_tls_error(error: ConnectionError) -> ConnectionError {
    let explanation = match &error {
        ConnectionError::Frame(FrameError::Io(io)) => explain(io).map(ConnectionError::Certificate),
        ConnectionError::Frame(FrameError::TooLong { len, .. }) => {
            // The first bytes of the connection were taken for the length of a body.
            let [first, second, third, ..] = (len - HEADER_BYTES as u64).to_le_bytes();
            is_tls([first, second, third]).then_some(ConnectionError::TlsWithoutCertificate)
        }
        _ => None,
    };
    explanation.unwrap_or(error)
}
