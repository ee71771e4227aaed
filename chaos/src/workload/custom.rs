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

use pgraft_judge::evidence::Evidence;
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
    /// The template of the last request of each client.
    pending: BTreeMap<u64, usize>,
    /// Whether `{reply}` stays in the requests, for a caller that fills it in.
    pub keeps_placeholders: bool,
    emphasis: Emphasis,
    /// What has run. Its kinds of requests are the templates.
    pub evidence: Evidence,
}

/// Makes some of the possible requests more likely.
#[derive(Clone, Debug, Default)]
struct Emphasis {
    /// A factor for the weight of each template.
    factors: Vec<u64>,
    /// `draw` gives only this many of the lowest numbers, so that requests meet at few keys.
    keys: Option<u64>,
    prefers_ends: bool,
}

/// An operation, and how it was made.
#[derive(Clone, Debug)]
pub struct Drawn {
    /// The operation.
    pub operation: Operation,
    /// The position of its template, from 0.
    pub template: usize,
    /// The request before `{reply}` was filled in.
    pub written: Vec<u8>,
    /// The reply that filled it in.
    pub reply: Option<Vec<u8>>,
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
            evidence: expected(&operations, &weights),
            emphasis: Emphasis::default(),
            operations,
            weights,
            count: 0,
            pending: BTreeMap::new(),
            keeps_placeholders: false,
        })
    }

    /// The same templates, for runs that must not count as evidence for these.
    #[must_use]
    pub fn with_own_evidence(&self) -> Custom {
        Custom { evidence: expected(&self.operations, &self.weights), ..self.clone() }
    }

    /// The `changed_in` of each template.
    pub fn changed_in(&self) -> impl Iterator<Item = Option<&str>> {
        self.operations.iter().map(|it| it.changed_in.as_deref())
    }

    /// Draws which requests are more likely from now on. An even mixture rarely empties a queue,
    /// or takes one key to its limit.
    pub fn vary(&mut self, rng: &mut Rng) {
        let choices: &[u64] = if rng.permille(300) { &[1] } else { &[1, 4, 16] };
        let factors = self.weights.iter().map(|_| *rng.pick(choices)).collect();
        let keys = *rng.pick(&[None, None, Some(1), Some(2)]);
        self.emphasis = Emphasis { factors, keys, prefers_ends: rng.permille(300) };
    }

    /// Keeps the reply to an accepted request for the templates that can use it.
    pub fn keep_reply(&mut self, bytes: &[u8]) {
        for it in &mut self.operations {
            if replies::is_needed(&it.example) && replies::fill(&it.example, bytes).is_some() {
                it.replies.insert(0, bytes.to_vec());
                it.replies.truncate(REPLIES_MAX);
            }
        }
    }

    /// Name of the state machine.
    pub fn machine(&self) -> &str {
        &self.machine
    }
}

fn expected(operations: &[Prepared], weights: &[u64]) -> Evidence {
    Evidence::new(operations.iter().zip(weights).zip(1..).map(|((it, weight), number)| {
        (*weight > 0).then(|| format!("operation {number} ({:.80})", shown(&it.example)))
    }))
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
    Ok(Prepared { changed_in, example, replies: Vec::new(), call, payload, key, says, draw })
}

impl Custom {
    /// Draws an operation. `None` if every template waits for a reply.
    pub fn draw(&mut self, client: u64, rng: &mut Rng) -> Option<Drawn> {
        self.count += 1;
        let waits = |it: &Prepared| {
            it.replies.is_empty() && replies::is_needed(&it.example) && !self.keeps_placeholders
        };
        let mut weights = Vec::from_iter(
            self.operations
                .iter()
                .zip(&self.weights)
                .map(|(it, weight)| weight * u64::from(!waits(it))),
        );
        weights.iter_mut().zip(&self.emphasis.factors).for_each(|(it, factor)| *it *= factor);
        let place = weights.iter().any(|it| *it > 0).then(|| rng.weighted(&weights))?;
        let prepared @ Prepared { replies, .. } = &self.operations[place];
        let reply =
            (!replies.is_empty()).then(|| &replies[rng.below(replies.len() as u64) as usize]);
        let fill = |text: Vec<u8>| reply.and_then(|it| replies::fill(&text, it)).unwrap_or(text);
        let filled = |text: String| String::from_utf8_lossy(&fill(text.into())).into_owned();
        let mut ranges = prepared.draw.clone();
        if let Some(keys) = self.emphasis.keys {
            ranges
                .values_mut()
                .for_each(|it| it.high = it.high.min(it.low.saturating_add(keys - 1)));
        }
        let mut numbers = Numbers::new(client, self.count, rng, &ranges);
        numbers.prefers_ends = self.emphasis.prefers_ends;
        let written = prepared.payload.bytes(&mut numbers);
        let payload = fill(written.clone());
        let key = prepared.key.as_ref().map(|key| filled(key.text(&mut numbers)));
        let says = match (&prepared.says, prepared.call) {
            (Some(says), _) => filled(says.text(&mut numbers)),
            (None, Call::Command) => format!("command {}", shown(&payload)),
            (None, Call::Query) => format!("query {}", shown(&payload)),
            (None, Call::StaleQuery) => format!("stale query {}", shown(&payload)),
        };
        let operation = Operation {
            workload: Name::Custom,
            machine: self.machine.clone(),
            call: prepared.call,
            payload,
            key,
            says,
            facts: Vec::new(),
        };
        Some(Drawn { operation, template: place, written, reply: reply.cloned() })
    }
}

impl Workload for Custom {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        let Drawn { operation, template, .. } = self.draw(client, rng)?;
        self.pending.insert(client, template);
        Some(operation)
    }

    fn on_end(&mut self, client: u64, _op: u64, _operation: &Operation, end: &End) -> Observation {
        if let (Some(template), End::Ok { reply, .. }) = (self.pending.remove(&client), end) {
            self.evidence.note_answer(template, matches!(reply, Reply::Accepted(_)));
            if let Reply::Accepted(bytes) = reply {
                self.keep_reply(bytes);
            }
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
