//! A workload for any state machine. It makes commands and queries from the templates in a file.
//!
//! ```toml
//! machine = "counter"
//! config = { limit = 5 }    # optional, for `init`: a text, or a value that becomes JSON
//!
//! [[operation]]
//! call = "command"          # or "query", "stale_query"
//! weight = 3
//! text = "name{k}"          # or hex = "01{k:u32}", or json = { add = "{random 1..9}" }
//! key = "name{k}"           # optional: operations of different keys are independent
//! says = "add 1 to name{k}" # optional: the operation as text in reports
//! draw = { k = [1, 5] }     # numbers drawn once per operation
//! changed_in = "0.2.0"      # optional: this version answers differently, on purpose
//! ```
//!
//! The placeholders are `{client}`, `{n}` (number of the operation in the run), `{random 1..9}` and
//! the names under `draw`. `{{` and `}}` stand for braces. In `hex`, a placeholder gives the ASCII
//! codes of its digits; with `:u8`, `:u16`, `:u32` or `:u64` it gives little-endian bytes. In
//! `json`, a string that consists of one placeholder becomes a number. The file can also be JSON.
//! `{reply.token}` is a field of an earlier reply.
//!
//! The answers are not interpreted here: the module of the state machine is the specification.

mod template;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgraft_judge::history::{Call, Reply};
use pgraft_judge::replies;
use serde::Deserialize;

use super::{End, Name, Observation, Operation, Workload};
use crate::seed::{Range, Rng, Seed};
use template::{Numbers, Payload, Template};

/// Maximum number of bytes of an answer in the text.
const SHOWN_BYTES_MAX: usize = 4096;
/// A template draws from this number of replies, so some are used twice, and some never.
const REPLIES_MAX: usize = 4;

/// The workload with operations from templates.
#[derive(Clone, Debug)]
pub struct Custom {
    machine: String,
    /// The initial configuration of the machine.
    pub config: String,
    operations: Vec<Prepared>,
    weights: Vec<u64>,
    count: u64,
    /// The template of each request that has no reply yet.
    pending: BTreeMap<(bool, Vec<u8>), usize>,
    /// Whether `{reply}` stays in the requests, for a caller that fills it in.
    pub keeps_placeholders: bool,
}

#[derive(Clone, Debug)]
struct Prepared {
    call: Call,
    payload: Payload,
    key: Option<Template>,
    says: Option<Template>,
    draw: BTreeMap<String, Range>,
    changed_in: Option<String>,
    /// A request of this template, and the last replies that can fill it in.
    example: Vec<u8>,
    replies: Vec<Vec<u8>>,
    /// All clones of the workload share it.
    was_accepted: Arc<AtomicBool>,
}

/// An error in a template file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// The file is neither TOML nor JSON, or has an unknown key or a value of the wrong type.
    #[error("templates: {0}")]
    Malformed(String),
    /// An operation is invalid.
    #[error("templates: operation {number}: {why}")]
    Operation {
        /// Its position in the file, from 1.
        number: usize,
        /// The reason, with the value.
        why: String,
    },
    /// No operation has a weight above 0.
    #[error("templates: no operation has a weight above 0")]
    Nothing,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    machine: String,
    config: Option<serde_json::Value>,
    operation: Vec<RawOperation>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawOperation {
    call: Call,
    #[serde(default = "once")]
    weight: u64,
    text: Option<String>,
    hex: Option<String>,
    json: Option<serde_json::Value>,
    key: Option<String>,
    says: Option<String>,
    changed_in: Option<String>,
    #[serde(default)]
    draw: BTreeMap<String, Range>,
}

fn once() -> u64 {
    1
}

impl Custom {
    /// Reads a template file.
    ///
    /// # Errors
    /// If the text is malformed, or has an unknown key or placeholder.
    pub fn parse(text: &str) -> Result<Custom, TemplateError> {
        let malformed = |error: String| TemplateError::Malformed(error);
        let file: File = match text.trim_start().starts_with('{') {
            true => serde_json::from_str(text).map_err(|error| malformed(error.to_string()))?,
            false => toml::from_str(text).map_err(|error| malformed(error.to_string()))?,
        };
        let weights: Vec<u64> = file.operation.iter().map(|raw| raw.weight).collect();
        if weights.iter().all(|weight| *weight == 0) {
            return Err(TemplateError::Nothing);
        }
        let mut operations = Vec::new();
        for (place, raw) in file.operation.into_iter().enumerate() {
            let wrong = |why| TemplateError::Operation { number: place + 1, why };
            operations.push(prepare(raw).map_err(wrong)?);
        }
        let config = file.config.map(|it| it.as_str().map_or(it.to_string(), str::to_owned));
        let config = config.unwrap_or_default();
        Ok(Custom {
            machine: file.machine,
            config,
            operations,
            weights,
            count: 0,
            pending: BTreeMap::new(),
            keeps_placeholders: false,
        })
    }

    /// The templates without those whose `changed_in` is a version for which `applies` is true.
    /// `None` if none is left.
    pub fn unchanged(&self, applies: impl Fn(&str) -> bool) -> Option<Custom> {
        let mut rest = self.clone();
        for (operation, weight) in self.operations.iter().zip(&mut rest.weights) {
            *weight *= u64::from(!operation.changed_in.as_deref().is_some_and(&applies));
        }
        rest.weights.iter().any(|weight| *weight > 0).then_some(rest)
    }

    /// Counts a reply, and keeps it for the templates that can use it.
    pub fn on_reply(&mut self, operation: &Operation, reply: &Reply) {
        let place =
            self.pending.remove(&(operation.call == Call::Command, operation.payload.clone()));
        let Reply::Accepted(bytes) = reply else { return };
        place.inspect(|it| self.operations[*it].was_accepted.store(true, Relaxed));
        for it in &mut self.operations {
            if replies::is_needed(&it.example) && replies::fill(&it.example, bytes).is_some() {
                it.replies.insert(0, bytes.clone());
                it.replies.truncate(REPLIES_MAX);
            }
        }
    }

    /// Names the templates of which no run has accepted a request, if it has accepted others.
    pub fn never_accepted(&self) -> Option<String> {
        let used = (1..).zip(&self.operations).filter(|(number, _)| self.weights[number - 1] > 0);
        let (some, none): (Vec<_>, Vec<_>) =
            used.partition(|(_, it)| it.was_accepted.load(Relaxed));
        let names = Vec::from_iter(
            none.iter()
                .map(|(number, it)| format!("operation {number} ({:.80})", shown(&it.example))),
        );
        (!some.is_empty() && !none.is_empty())
            .then(|| format!("the machine never accepted {}", names.join(", ")))
    }

    /// Name of the state machine.
    pub fn machine(&self) -> &str {
        &self.machine
    }
}

fn prepare(raw: RawOperation) -> Result<Prepared, String> {
    let RawOperation { call, weight: _, text, hex, json, key, says, draw, changed_in } = raw;
    let template = |text: String| Template::parse(&text, &draw, false);
    let payload = match (text, hex, json) {
        (Some(text), None, None) => Payload::Text(template(text)?),
        (None, Some(hex), None) => Payload::Hex(Template::parse(&hex, &draw, true)?),
        (None, None, Some(json)) => Payload::json(json, &draw)?,
        _ => return Err("needs one of text, hex and json".to_owned()),
    };
    payload.check()?;
    let (key, says) = (key.map(template).transpose()?, says.map(template).transpose()?);
    let example =
        payload.bytes(&mut Numbers::new(0, 1, &mut Seed::new(0).stream("example"), &draw));
    let (replies, was_accepted) = Default::default();
    Ok(Prepared { changed_in, example, replies, was_accepted, call, payload, key, says, draw })
}

impl Workload for Custom {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        self.count += 1;
        let waits = |it: &Prepared| {
            it.replies.is_empty() && replies::is_needed(&it.example) && !self.keeps_placeholders
        };
        let weights = Vec::from_iter(
            self.operations
                .iter()
                .zip(&self.weights)
                .map(|(it, weight)| weight * u64::from(!waits(it))),
        );
        let place = weights.iter().any(|it| *it > 0).then(|| rng.weighted(&weights))?;
        let prepared @ Prepared { replies, .. } = &self.operations[place];
        let reply =
            (!replies.is_empty()).then(|| &replies[rng.below(replies.len() as u64) as usize]);
        let fill = |text: Vec<u8>| reply.and_then(|it| replies::fill(&text, it)).unwrap_or(text);
        let filled = |text: String| String::from_utf8_lossy(&fill(text.into())).into_owned();
        let mut numbers = Numbers::new(client, self.count, rng, &prepared.draw);
        let payload = fill(prepared.payload.bytes(&mut numbers));
        let key = prepared.key.as_ref().map(|key| filled(key.text(&mut numbers)));
        self.pending.insert((prepared.call == Call::Command, payload.clone()), place);
        let says = match (&prepared.says, prepared.call) {
            (Some(says), _) => filled(says.text(&mut numbers)),
            (None, Call::Command) => format!("command {}", shown(&payload)),
            (None, Call::Query) => format!("query {}", shown(&payload)),
            (None, Call::StaleQuery) => format!("stale query {}", shown(&payload)),
        };
        Some(Operation {
            workload: Name::Custom,
            machine: self.machine.clone(),
            call: prepared.call,
            payload,
            key,
            says,
            facts: Vec::new(),
        })
    }

    fn on_end(&mut self, _client: u64, _op: u64, operation: &Operation, end: &End) -> Observation {
        if let End::Ok { reply, .. } = end {
            self.on_reply(operation, reply);
        }
        let says = match end {
            End::Ok { reply: Reply::Accepted(bytes), .. } => shown(bytes),
            End::Ok { reply: Reply::Rejected { code, message }, .. } => {
                format!("refused ({code}): {message}")
            }
            End::Fail(_) | End::Unknown(_) => String::new(),
        };
        Observation { says, facts: Vec::new() }
    }
}

/// Shows bytes as text if they are printable, otherwise in hexadecimal.
fn shown(bytes: &[u8]) -> String {
    let head = &bytes[..bytes.len().min(SHOWN_BYTES_MAX)];
    let more = if head.len() < bytes.len() { "..." } else { "" };
    match std::str::from_utf8(head) {
        Ok(text) if !text.is_empty() && !text.contains(char::is_control) => format!("{text}{more}"),
        _ => {
            let digits = pgraft_host::hex(head);
            format!("0x{digits}{more}")
        }
    }
}

#[cfg(test)]
mod tests;
