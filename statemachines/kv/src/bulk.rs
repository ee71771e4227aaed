//! Messages that move more data than one request or reply holds. Since version 1.2.0 of the module.

use crate::api::{Event, HistoryReply, HistoryRequest, KeyValue};
use crate::codec::{
    CodecError, FORMAT, begin, open, read_event, read_key_value, write_event, write_key_value,
};

/// The numbers after those of [`crate::Command`], [`crate::Query`] and [`crate::Reply`].
const IMPORT: u8 = 8;
const LARGE_REVISION: u8 = 7;
const PART: u8 = 14;

/// Commands that copy the pairs of another store with their revisions and versions, but without
/// their history. The reply to both is [`crate::Reply::Compact`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Import {
    /// Continues above this revision, and compacts everything before. Refused if a client has
    /// written a key that still exists; keys that begin with a zero byte do not count.
    Begin {
        /// The revision of the other store.
        revision: i64,
    },
    /// Replaces the imported pairs in a range. Leaves out a pair whose lease does not exist, or
    /// whose key a client has written.
    Replace {
        /// The first key of the range.
        key: Vec<u8>,
        /// Its end: see [`crate::RangeRequest`].
        range_end: Vec<u8>,
        /// The new pairs of the range, in ascending order.
        pairs: Vec<KeyValue>,
    },
}

impl Import {
    /// Encodes the command.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = begin(0);
        match self {
            Import::Begin { revision } => writer.u8(IMPORT).u8(1).i64(*revision),
            Import::Replace { key, range_end, pairs } => {
                writer.u8(IMPORT).u8(2).bytes(key).bytes(range_end).list(pairs, write_key_value)
            }
        };
        writer.finish()
    }

    /// Whether an encoded command is an import.
    pub fn is_one(command: &[u8]) -> bool {
        command.starts_with(&[FORMAT, IMPORT])
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Import, CodecError> {
        let mut reader = open(bytes)?;
        let import = match (reader.u8("command")?, reader.u8("step")?) {
            (IMPORT, 1) => Import::Begin { revision: reader.i64("revision")? },
            (IMPORT, 2) => Import::Replace {
                key: reader.bytes("key")?.to_vec(),
                range_end: reader.bytes("range end")?.to_vec(),
                pairs: reader.list("pairs", read_key_value)?,
            },
            _ => return Err(reader.error("step")),
        };
        reader.end()?;
        Ok(import)
    }
}

/// Reads a revision in parts, after [`crate::Rejection::RevisionTooLarge`]. It sends nothing.
#[derive(Clone, Debug)]
pub struct LargeRevision {
    request: HistoryRequest,
    /// The number of the next change within the revision.
    from: u32,
    events: Vec<Event>,
}

/// The reply to [`LargeRevision::query`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) revision: i64,
    pub(crate) events: Vec<Event>,
    /// The number of the next change; 0 after the last one.
    pub(crate) next: u32,
}

impl LargeRevision {
    /// Begins to read the first revision of a request.
    pub fn new(request: HistoryRequest) -> LargeRevision {
        LargeRevision { request, from: 0, events: Vec::new() }
    }

    /// The encoded query for the next part.
    pub fn query(&self) -> Vec<u8> {
        let HistoryRequest { key, range_end, start_revision } = &self.request;
        let mut writer = begin(0);
        writer.u8(LARGE_REVISION).bytes(key).bytes(range_end).i64(*start_revision);
        writer.u64(self.from.into());
        writer.finish()
    }

    /// Takes the reply to [`LargeRevision::query`]. After the last part, returns all events.
    ///
    /// # Errors
    /// If the bytes are not such a reply.
    pub fn accept(&mut self, reply: &[u8]) -> Result<Option<HistoryReply>, CodecError> {
        let mut reader = open(reply)?;
        if reader.u8("reply")? != PART {
            return Err(reader.error("a part of a revision"));
        }
        let revision = reader.i64("revision")?;
        self.events.extend(reader.list("events", read_event)?);
        self.from = u32::try_from(reader.u64("next")?).map_err(|_| reader.error("next"))?;
        reader.end()?;
        let next_revision = self.request.start_revision + 1;
        let whole =
            || HistoryReply { revision, events: std::mem::take(&mut self.events), next_revision };
        Ok((self.from == 0).then(whole))
    }

    /// Decodes a query. `None` if it is another one.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Option<(HistoryRequest, u32)>, CodecError> {
        let mut reader = open(bytes)?;
        if reader.u8("query")? != LARGE_REVISION {
            return Ok(None);
        }
        let request = HistoryRequest {
            key: reader.bytes("key")?.to_vec(),
            range_end: reader.bytes("range end")?.to_vec(),
            start_revision: reader.i64("revision")?,
        };
        let from = u32::try_from(reader.u64("from")?).map_err(|_| reader.error("from"))?;
        reader.end()?;
        Ok(Some((request, from)))
    }
}

impl Part {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = begin(0);
        writer.u8(PART).i64(self.revision).list(&self.events, write_event).u64(self.next.into());
        writer.finish()
    }
}
