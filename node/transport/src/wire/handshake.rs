//! The handshake: the first frame of a connection, and the answer to it.
//!
//! The dialler sends a [`Hello`]. The listener answers with a [`Welcome`] or a
//! [`ConnectionRefusal`]. This detects configuration mistakes, such as a node of another cluster, a
//! data directory used under another node id, or a removed node that was started again. It does not
//! stop an attacker, who can claim any identity. Only required encryption does (`encryption.rs`).

use bytes::Bytes;
use pgraft_replica::NodeId;

use crate::directory::Local;
use crate::directory::Membership;
use crate::limits::{PROTOCOL_VERSION, REASON_BYTES_MAX, TOKEN_BYTES_MAX};
use crate::wire::fields::{CodecError, Fields};

/// Protocol version of the handshake frames. It never changes.
pub const HANDSHAKE_VERSION: u16 = 1;
/// First bytes of a `Hello` or `Join` frame. They identify the protocol.
pub const MAGIC: [u8; 8] = *b"pgraft\0n";

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Raft messages from the dialler to the listener.
    Messages,
    /// Requests of the dialler and replies of the listener.
    Requests,
    /// One snapshot, from the dialler to the listener.
    Snapshot,
}

impl Purpose {
    fn code(self) -> u8 {
        match self {
            Purpose::Messages => 1,
            Purpose::Requests => 2,
            Purpose::Snapshot => 3,
        }
    }

    fn from_code(code: u8) -> Result<Purpose, CodecError> {
        match code {
            1 => Ok(Purpose::Messages),
            2 => Ok(Purpose::Requests),
            3 => Ok(Purpose::Snapshot),
            other => Err(CodecError::Unknown { what: "purpose", found: other.into() }),
        }
    }
}

/// Why a listener refuses a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum ConnectionRefusal {
    /// The cluster ids differ.
    #[error("the two nodes belong to different clusters")]
    WrongCluster,
    /// The cluster ids are equal, but the clusters were created with other members or modules.
    #[error("the two nodes have the same cluster id but a different genesis")]
    WrongGenesis,
    /// The listener does not know the dialler as a member. The listener may not have applied its
    /// addition yet.
    #[error("the connecting node is not a member of the cluster")]
    UnknownNode,
    /// The dialler uses the id of a member, but has another data directory.
    #[error("the cluster knows this node id with another data directory")]
    Incarnation,
    /// The dialler was removed from the cluster.
    #[error("the connecting node was removed from the cluster")]
    Removed,
    /// There is no common protocol version.
    #[error("the two nodes have no common protocol version; upgrade the older one")]
    Version,
    /// The listener is not the node that the dialler wants to reach.
    #[error("another node listens on this address; check the configured address")]
    NotForMe,
    /// A request to join has a wrong token.
    #[error("the cluster token is wrong")]
    WrongToken,
    /// The listener accepts only encrypted connections.
    #[error(
        "the other node accepts only encrypted connections; set cert_file, key_file and \
         trusted_ca_file on the connecting node"
    )]
    Unencrypted,
    /// The dialler's certificate does not contain its node name.
    #[error(
        "the certificate of the connecting node does not contain its node name; issue one with \
         this name"
    )]
    WrongCertificate,
}

const REFUSALS: [(u16, ConnectionRefusal); 10] = [
    (1, ConnectionRefusal::WrongCluster),
    (2, ConnectionRefusal::WrongGenesis),
    (3, ConnectionRefusal::UnknownNode),
    (4, ConnectionRefusal::Incarnation),
    (5, ConnectionRefusal::Removed),
    (6, ConnectionRefusal::Version),
    (7, ConnectionRefusal::NotForMe),
    (8, ConnectionRefusal::WrongToken),
    (9, ConnectionRefusal::Unencrypted),
    (10, ConnectionRefusal::WrongCertificate),
];

impl ConnectionRefusal {
    /// Returns all reasons.
    pub fn all() -> impl Iterator<Item = ConnectionRefusal> {
        REFUSALS.iter().map(|(_, refusal)| *refusal)
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let code = REFUSALS.iter().find(|(_, known)| *known == self).expect("all are listed").0;
        let mut out = code.to_le_bytes().to_vec();
        let mut why = self.to_string();
        why.truncate(REASON_BYTES_MAX);
        out.extend_from_slice(why.as_bytes());
        out
    }

    /// Decodes only the code. The text is for people who inspect the network traffic.
    pub(crate) fn decode(body: Bytes) -> Result<ConnectionRefusal, CodecError> {
        let code = Fields::new(body).u16("refusal")?;
        let known = REFUSALS.iter().find(|(known, _)| *known == code);
        known
            .map(|(_, refusal)| *refusal)
            .ok_or(CodecError::Unknown { what: "refusal", found: code.into() })
    }
}

/// The first frame of a dialler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Lowest protocol version that the dialler supports.
    pub version_min: u16,
    /// Highest protocol version that the dialler supports.
    pub version_max: u16,
    /// Purpose of the connection.
    pub purpose: Purpose,
    /// Cluster id of the dialler.
    pub cluster: u64,
    /// SHA-256 of the dialler's genesis.
    pub genesis_hash: [u8; 32],
    /// Node id of the dialler.
    pub from: NodeId,
    /// Node id that the dialler wants to reach.
    pub to: NodeId,
    /// Incarnation of the dialler's data directory.
    pub incarnation: u128,
}

impl Hello {
    pub(crate) fn of(local: &Local, to: NodeId, purpose: Purpose) -> Hello {
        Hello {
            version_min: PROTOCOL_VERSION,
            version_max: PROTOCOL_VERSION,
            purpose,
            cluster: local.cluster,
            genesis_hash: local.genesis_hash,
            from: local.node,
            to,
            incarnation: local.incarnation,
        }
    }

    /// Encodes the body of a `Hello` frame.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&self.version_min.to_le_bytes());
        out.extend_from_slice(&self.version_max.to_le_bytes());
        out.push(self.purpose.code());
        out.extend_from_slice(&self.cluster.to_le_bytes());
        out.extend_from_slice(&self.genesis_hash);
        out.extend_from_slice(&self.from.get().to_le_bytes());
        out.extend_from_slice(&self.to.get().to_le_bytes());
        out.extend_from_slice(&self.incarnation.to_le_bytes());
        out
    }

    /// Decodes the body of a `Hello` frame.
    ///
    /// # Errors
    /// [`CodecError`] if [`Hello::encode`] could not have written `body`.
    pub fn decode(body: Bytes) -> Result<Hello, CodecError> {
        let mut fields = Fields::new(body);
        magic(&mut fields)?;
        let hello = Hello {
            version_min: fields.u16("lowest version")?,
            version_max: fields.u16("highest version")?,
            purpose: Purpose::from_code(fields.u8("purpose")?)?,
            cluster: fields.u64("cluster")?,
            genesis_hash: fields.array("genesis hash")?,
            from: fields.node("sender")?,
            to: fields.node("receiver")?,
            incarnation: fields.u128("incarnation")?,
        };
        fields.end()?;
        Ok(hello)
    }
}

fn magic(fields: &mut Fields) -> Result<(), CodecError> {
    let found: [u8; 8] = fields.array("magic")?;
    if found == MAGIC {
        Ok(())
    } else {
        Err(CodecError::Unknown { what: "magic", found: u64::from_be_bytes(found) })
    }
}

/// Decides whether to accept a dialler. Returns the protocol version of the connection.
///
/// Membership is checked last. Therefore only a node with the same cluster id and genesis can get
/// [`ConnectionRefusal::Removed`], and a node of another cluster never gets it by mistake.
///
/// # Errors
/// The reason for the refusal.
pub(crate) fn check_hello(
    local: &Local,
    membership: Membership,
    hello: &Hello,
) -> Result<u16, ConnectionRefusal> {
    // There is only one version, so every range that contains it is accepted.
    if !(hello.version_min..=hello.version_max).contains(&PROTOCOL_VERSION) {
        return Err(ConnectionRefusal::Version);
    }
    if hello.cluster != local.cluster {
        return Err(ConnectionRefusal::WrongCluster);
    }
    if hello.genesis_hash != local.genesis_hash {
        return Err(ConnectionRefusal::WrongGenesis);
    }
    if hello.to != local.node {
        return Err(ConnectionRefusal::NotForMe);
    }
    match membership {
        Membership::Removed => Err(ConnectionRefusal::Removed),
        Membership::Unknown => Err(ConnectionRefusal::UnknownNode),
        Membership::Member { incarnation }
            if incarnation != 0 && incarnation != hello.incarnation =>
        {
            Err(ConnectionRefusal::Incarnation)
        }
        Membership::Member { .. } => Ok(PROTOCOL_VERSION),
    }
}

/// The answer of a listener that accepts the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// Protocol version of all following frames.
    pub version: u16,
    /// Node id of the listener.
    pub node: NodeId,
    /// Incarnation of the listener's data directory.
    pub incarnation: u128,
}

impl Welcome {
    /// Encodes the body of a `Welcome` frame.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.version.to_le_bytes().to_vec();
        out.extend_from_slice(&self.node.get().to_le_bytes());
        out.extend_from_slice(&self.incarnation.to_le_bytes());
        out
    }

    /// Decodes the body of a `Welcome` frame.
    ///
    /// # Errors
    /// [`CodecError`] if [`Welcome::encode`] could not have written `body`.
    pub fn decode(body: Bytes) -> Result<Welcome, CodecError> {
        let mut fields = Fields::new(body);
        let version = fields.u16("version")?;
        let node = fields.node("listener")?;
        let incarnation = fields.u128("incarnation")?;
        fields.end()?;
        Ok(Welcome { version, node, incarnation })
    }
}

/// The first frame of a node that is not a member yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Join {
    pub(crate) token: Bytes,
    pub(crate) request: Bytes,
}

impl Join {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&PROTOCOL_VERSION.to_le_bytes());
        out.extend_from_slice(&PROTOCOL_VERSION.to_le_bytes());
        let len = u32::try_from(self.token.len()).expect("checked by the caller");
        out.extend_from_slice(&len.to_le_bytes());
        out.extend_from_slice(&self.token);
        out.extend_from_slice(&self.request);
        out
    }

    /// Returns `Ok(Err(_))` if the body is valid but there is no common protocol version.
    pub(crate) fn decode(body: Bytes) -> Result<Result<Join, ConnectionRefusal>, CodecError> {
        let mut fields = Fields::new(body);
        magic(&mut fields)?;
        let (min, max) = (fields.u16("lowest version")?, fields.u16("highest version")?);
        if !(min..=max).contains(&PROTOCOL_VERSION) {
            return Ok(Err(ConnectionRefusal::Version));
        }
        let len = fields.count("bytes of token", 1, TOKEN_BYTES_MAX)?;
        let token = fields.bytes(len, "token")?;
        Ok(Ok(Join { token, request: fields.rest() }))
    }

    /// Compares the tokens. The time depends only on their lengths, so it does not reveal the
    /// token.
    pub(crate) fn has_token(&self, token: &[u8]) -> bool {
        let pairs = self.token.iter().zip(token);
        let difference = pairs.fold(0, |sum, (ours, theirs)| sum | (ours ^ theirs));
        self.token.len() == token.len() && difference == 0
    }
}

#[cfg(test)]
mod tests;
