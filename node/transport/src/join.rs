//! Asks a cluster for its genesis. The asking node is not a member yet: it has no identity, only a
//! token.

use std::time::Duration;

use bytes::Bytes;
use pgraft_tls::Tls;
use tokio::time::timeout;

use crate::connection::write_frame;
use crate::connection_error::ConnectionError;
use crate::encryption::{self, MaybeEncrypted};
use crate::encryption_setting::Encryption;
use crate::limits::{FRAME_BYTES_MAX, GREETING_BYTES_MAX, TOKEN_BYTES_MAX};
use crate::net::Net;
use crate::wire::fields::text;
use crate::wire::frame::{Frame, FrameKind, FrameReader, HEADER_BYTES};
use crate::wire::handshake::{ConnectionRefusal, HANDSHAKE_VERSION, Join, MAGIC};

/// Why the genesis was not received.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The other node refused the connection.
    #[error("refused: {0}")]
    Refused(ConnectionRefusal),
    /// The driver of the other node declined the request.
    #[error("declined: {0}")]
    Declined(String),
    /// The token or the request is too long.
    #[error("the request to join is too long")]
    TooLong,
    /// The connection failed.
    #[error("ask {address}: {why}")]
    Failed {
        /// Address of the other node.
        address: String,
        /// The cause.
        why: String,
    },
}

/// Sends a request to join to the node at `address`. The request may be repeated, because the
/// transport keeps no state about it.
///
/// # Errors
/// [`JoinError`]. `Failed` and some refusals can be temporary, so callers should try the next
/// address.
pub async fn join<N: Net>(
    net: &N,
    address: &str,
    token: Bytes,
    request: Bytes,
    limit: Duration,
    encryption: &Encryption,
) -> Result<Bytes, JoinError> {
    let overhead = HEADER_BYTES + MAGIC.len() + 2 + 2 + 4;
    let len = overhead + token.len() + request.len();
    if token.len() > TOKEN_BYTES_MAX || len > GREETING_BYTES_MAX {
        return Err(JoinError::TooLong);
    }
    let failed = |why: String| JoinError::Failed { address: address.to_owned(), why };
    let body = Join { token, request }.encode();
    let ask = async {
        let answer = ask(net, address, &body, encryption.tls()).await;
        match (encryption, &answer) {
            (Encryption::Optional(_), Err(error)) if error.may_be_caused_by_encryption() => {
                ask(net, address, &body, None).await
            }
            _ => answer,
        }
    };
    let answer = timeout(limit, ask)
        .await
        .map_err(|_| failed(format!("no answer in {limit:?}")))?
        .map_err(|error| failed(encryption::explain_tls_error(error).to_string()))?;
    match answer.kind {
        FrameKind::Refused => match ConnectionRefusal::decode(answer.body) {
            Ok(why) => Err(JoinError::Refused(why)),
            Err(error) => Err(failed(error.to_string())),
        },
        FrameKind::JoinAnswer => match answer.body.first() {
            Some(0) => Ok(answer.body.slice(1..)),
            Some(1) => Err(JoinError::Declined(text(answer.body.slice(1..)))),
            _ => Err(failed("an answer of unknown form".to_owned())),
        },
        _ => Err(failed("something else than an answer".to_owned())),
    }
}

async fn ask<N: Net>(
    net: &N,
    address: &str,
    body: &[u8],
    tls: Option<&Tls>,
) -> Result<Frame, ConnectionError> {
    let stream = net
        .connect(address)
        .await
        .map_err(|source| ConnectionError::Connect { address: address.to_owned(), source })?;
    let MaybeEncrypted { stream, certificate } = encryption::connect(tls, stream).await?;
    encryption::check_name(certificate.as_ref(), None)?;
    let (read, mut writer) = tokio::io::split(stream);
    write_frame(&mut writer, FrameKind::Join, HANDSHAKE_VERSION, body).await?;
    let mut reader = FrameReader::new(read, HANDSHAKE_VERSION, FRAME_BYTES_MAX);
    reader.next().await?.ok_or(ConnectionError::Closed)
}
