//! Decides whether connections between nodes are encrypted, and checks the names in certificates.

use std::io::{Cursor, ErrorKind};
use std::sync::Arc;

use pgraft_tls::{Certificate, Tls, explain};
use pgraft_watch as watch;
use tokio::io::AsyncReadExt;

use crate::connection::ConnectionError;
use crate::net::any_net::Stream;
use crate::wire::frame::{FrameError, HEADER_BYTES};

/// Whether these are the first bytes of a TLS connection: a handshake record of any version. A
/// greeting that begins with them would be longer than [`crate::limits::GREETING_BYTES_MAX`].
fn is_tls(begin: [u8; 3]) -> bool {
    begin[..2] == [0x16, 0x03] && begin[2] != 0
}

/// Which connections between nodes are encrypted.
#[derive(Clone, Debug, Default)]
pub enum Encryption {
    /// None. Nodes that need encryption refuse this node.
    #[default]
    Off,
    /// Connections to nodes that can encrypt. Used while a cluster switches to encryption.
    Optional(Tls),
    /// All. Other connections are refused.
    Required(Tls),
}

impl Encryption {
    /// `off`, `optional` or `required`.
    pub fn name(&self) -> &'static str {
        match self {
            Encryption::Off => "off",
            Encryption::Optional(_) => "optional",
            Encryption::Required(_) => "required",
        }
    }

    /// The certificates of this node, if it has any.
    pub fn tls(&self) -> Option<&Tls> {
        match self {
            Encryption::Off => None,
            Encryption::Optional(tls) | Encryption::Required(tls) => Some(tls),
        }
    }
}

/// The encryption setting of a transport. Clones share it. After a change, all connections are
/// opened again with the new setting.
#[derive(Clone, Debug)]
pub struct EncryptionSetting(Arc<watch::Sender<Encryption>>);

impl Default for EncryptionSetting {
    fn default() -> EncryptionSetting {
        EncryptionSetting::new(Encryption::Off)
    }
}

impl EncryptionSetting {
    /// Begins with `encryption`.
    pub fn new(encryption: Encryption) -> EncryptionSetting {
        EncryptionSetting(Arc::new(watch::Sender::new(encryption)))
    }

    /// Changes the setting. Call it also when the certificates were reloaded.
    pub fn set(&self, encryption: Encryption) {
        self.0.send_replace(encryption);
    }

    /// The current setting.
    pub fn get(&self) -> Encryption {
        self.0.borrow().clone()
    }

    /// Notifies about changes.
    pub fn changes(&self) -> watch::Receiver<Encryption> {
        self.0.subscribe()
    }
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

/// Checks that the other side may use the name of a member. `name` is empty while this node does
/// not know the name; then each node of the cluster is accepted.
///
/// # Errors
/// [`ConnectionError::WrongCertificate`].
pub(crate) fn check_name(
    certificate: Option<&Certificate>,
    name: &str,
) -> Result<(), ConnectionError> {
    let Some(certificate) = certificate else { return Ok(()) };
    if certificate.for_servers && (name.is_empty() || certificate.has_name(name)) {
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
