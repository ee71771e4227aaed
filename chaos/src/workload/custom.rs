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
//!
//! The answers are not interpreted here: the module of the state machine is the specification.

mod template;

use std::collections::BTreeMap;

use pgraft_judge::history::{Call, Reply};
use serde::Deserialize;

use super::{End, Name, Observation, Operation, Workload};
use crate::seed::{Range, Rng};
use template::{Numbers, Payload, Template};

/// Maximum number of bytes of an answer in the text.
const SHOWN_BYTES_MAX: usize = 4096;

/// The workload with operations from templates.
#[derive(Clone, Debug)]
pub struct Custom {
    machine: String,
    /// The initial configuration of the machine.
    pub config: String,
    operations: Vec<Prepared>,
    weights: Vec<u64>,
    count: u64,
}

#[derive(Clone, Debug)]
struct Prepared {
    call: Call,
    payload: Payload,
    key: Option<Template>,
    says: Option<Template>,
    draw: BTreeMap<String, Range>,
    changed_in: Option<String>,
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
        Ok(Custom { machine: file.machine, config, operations, weights, count: 0 })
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
    Ok(Prepared { changed_in, call, payload, key, says, draw })
}

impl Workload for Custom {
    fn next(&mut self, client: u64, rng: &mut Rng) -> Option<Operation> {
        self.count += 1;
        let prepared = &self.operations[rng.weighted(&self.weights)];
        let mut numbers = Numbers::new(client, self.count, rng, &prepared.draw);
        let payload = prepared.payload.bytes(&mut numbers);
        let key = prepared.key.as_ref().map(|key| key.text(&mut numbers));
        let says = match (&prepared.says, prepared.call) {
            (Some(says), _) => says.text(&mut numbers),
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

    fn on_end(&mut self, _client: u64, _op: u64, _operation: &Operation, end: &End) -> Observation {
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
