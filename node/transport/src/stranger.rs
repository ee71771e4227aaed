//! Calls of nodes that the listener does not know. A node that has lost its files learns from them
//! that it has a cluster, and where that is.
//!
//! The dialler answers the refusal with an [`Introduction`]. Releases before 1.3 send none, and
//! discard one unread.

use bytes::Bytes;

use crate::limits::GREETING_BYTES_MAX;
use crate::wire::fields::{CodecError, Fields, text};
use crate::wire::handshake::{ConnectionRefusal, Hello};

/// So many addresses fit into a frame before the handshake.
const ADDRESSES_MAX: usize = 64;

/// A node that has passed the check of certificates, but is not a member.
#[derive(Clone, Debug)]
pub struct Stranger {
    /// Its greeting.
    pub hello: Hello,
    /// `None` from a release before 1.3.
    pub introduction: Option<Introduction>,
}

/// What a refused node says about the member that it has called.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Introduction {
    /// The name of that member; empty if it is not known yet.
    pub name: String,
    /// The incarnation of its data directory; 0 if it has announced none.
    pub incarnation: u128,
    /// The addresses of all members; empty before the cluster has had a leader.
    pub addresses: Vec<String>,
}

impl Introduction {
    /// Whether a dialler answers this refusal with an introduction.
    pub(crate) fn follows(refusal: ConnectionRefusal) -> bool {
        use ConnectionRefusal::{NotForMe, UnknownNode, WrongCluster, WrongGenesis};
        matches!(refusal, WrongCluster | WrongGenesis | NotForMe | UnknownNode)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = self.incarnation.to_le_bytes().to_vec();
        for text in [&self.name].into_iter().chain(self.addresses.iter().take(ADDRESSES_MAX)) {
            out.extend(u32::try_from(text.len()).expect("names are short").to_le_bytes());
            out.extend(text.as_bytes());
        }
        out
    }

    pub(crate) fn decode(body: Bytes) -> Result<Introduction, CodecError> {
        fn next(fields: &mut Fields) -> Result<String, CodecError> {
            let len = fields.count("bytes of a name", 1, GREETING_BYTES_MAX)?;
            fields.bytes(len, "name").map(text)
        }
        let mut fields = Fields::new(body);
        let (incarnation, name) = (fields.u128("incarnation")?, next(&mut fields)?);
        let mut addresses = Vec::new();
        while fields.left() > 0 && addresses.len() < ADDRESSES_MAX {
            addresses.push(next(&mut fields)?);
        }
        Ok(Introduction { name, incarnation, addresses })
    }
}
