//! Texts with placeholders for numbers. The module `custom` reads the file that contains them.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::seed::{Range, Rng};

/// A text with placeholders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Template(Vec<Piece>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Text(String),
    Number { what: Source, form: Form },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    Client,
    Count,
    Random(Range),
    Drawn(String),
}

/// How a number is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Decimal,
    /// The ASCII code of each digit, in hexadecimal.
    Ascii,
    /// Little-endian bytes in hexadecimal. The value is the number of bytes.
    Little(usize),
}

/// The numbers for the placeholders of one operation.
pub(super) struct Numbers<'a> {
    client: u64,
    count: u64,
    drawn: BTreeMap<&'a str, u64>,
    rng: &'a mut Rng,
    /// Whether `{random}` often gives an end of its range.
    pub(super) prefers_ends: bool,
}

impl<'a> Numbers<'a> {
    pub(super) fn new(
        client: u64,
        count: u64,
        rng: &'a mut Rng,
        draw: &'a BTreeMap<String, Range>,
    ) -> Numbers<'a> {
        let mut drawn = BTreeMap::new();
        for (name, range) in draw {
            drawn.insert(name.as_str(), rng.between(range.low, range.high));
        }
        Numbers { client, count, drawn, rng, prefers_ends: false }
    }

    fn number_from(&mut self, source: &Source) -> u64 {
        match source {
            Source::Client => self.client,
            Source::Count => self.count,
            Source::Random(range) if self.prefers_ends && self.rng.coin() => {
                *self.rng.pick(&[range.low, range.high])
            }
            Source::Random(range) => self.rng.between(range.low, range.high),
            Source::Drawn(name) => self.drawn[name.as_str()],
        }
    }
}

impl Template {
    /// Parses `text`. With `hex`, placeholders are written in hexadecimal.
    pub(super) fn parse(
        text: &str,
        draw: &BTreeMap<String, Range>,
        hex: bool,
    ) -> Result<Template, String> {
        let (mut pieces, mut plain, mut rest) = (Vec::new(), String::new(), text);
        while let Some(letter) = rest.chars().next() {
            if let Some(after) = rest.strip_prefix("{{").or(rest.strip_prefix("}}")) {
                plain.push(letter);
                rest = after;
            } else if letter == '{' {
                let inside = rest[1..].split_once('}');
                let (inside, after) = inside.ok_or_else(|| format!("\"{text}\": {{ without }}"))?;
                if !plain.is_empty() {
                    pieces.push(Piece::Text(std::mem::take(&mut plain)));
                }
                pieces.push(placeholder(inside, draw, hex)?);
                rest = after;
            } else if letter == '}' {
                return Err(format!("\"{text}\": }} without {{"));
            } else {
                plain.push(letter);
                rest = &rest[letter.len_utf8()..];
            }
        }
        if !plain.is_empty() {
            pieces.push(Piece::Text(plain));
        }
        Ok(Template(pieces))
    }

    /// The text with the numbers of one operation.
    pub(super) fn text(&self, numbers: &mut Numbers<'_>) -> String {
        let pieces = self.0.iter().map(|piece| match piece {
            Piece::Text(text) => text.clone(),
            Piece::Number { what, form } => written(numbers.number_from(what), *form),
        });
        pieces.collect()
    }

    /// The number, if the text consists of one placeholder.
    fn number(&self, numbers: &mut Numbers<'_>) -> Option<u64> {
        match &self.0[..] {
            [Piece::Number { what, .. }] => Some(numbers.number_from(what)),
            _ => None,
        }
    }
}

fn placeholder(text: &str, draw: &BTreeMap<String, Range>, hex: bool) -> Result<Piece, String> {
    let (name, form) = match text.split_once(':') {
        None => (text, if hex { Form::Ascii } else { Form::Decimal }),
        Some((name, width)) => {
            let bytes = match width {
                "u8" => 1,
                "u16" => 2,
                "u32" => 4,
                "u64" => 8,
                _ => return Err(format!("{{{text}}}: \"{width}\" is none of u8, u16, u32, u64")),
            };
            if !hex {
                return Err(format!("{{{text}}}: \":{width}\" has a meaning in hex only"));
            }
            (name, Form::Little(bytes))
        }
    };
    let what = match name {
        "client" => Source::Client,
        "n" => Source::Count,
        _ if draw.contains_key(name) => Source::Drawn(name.to_owned()),
        // The workload fills it in later.
        _ if name == "reply" || name.starts_with("reply.") => {
            return Ok(Piece::Text(format!("{{{text}}}")));
        }
        _ => Source::Random(random(name).ok_or_else(|| {
            format!("{{{text}}} is none of {{client}}, {{n}}, {{random 1..9}} and what draw names")
        })?),
    };
    Ok(Piece::Number { what, form })
}

fn random(text: &str) -> Option<Range> {
    let (low, high) = text.strip_prefix("random ")?.split_once("..")?;
    Range::try_from([low.trim().parse().ok()?, high.trim().parse().ok()?]).ok()
}

fn written(number: u64, form: Form) -> String {
    let digits = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    match form {
        Form::Decimal => number.to_string(),
        Form::Ascii => digits(number.to_string().as_bytes()),
        Form::Little(bytes) => digits(&number.to_le_bytes()[..bytes]),
    }
}

/// The request as a template.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Payload {
    Text(Template),
    Hex(Template),
    Json(Json),
}

/// JSON whose strings are templates.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Json {
    Plain(Value),
    Text(Template),
    List(Vec<Json>),
    Table(Vec<(String, Json)>),
}

impl Payload {
    pub(super) fn json(value: Value, draw: &BTreeMap<String, Range>) -> Result<Payload, String> {
        Ok(Payload::Json(Json::parse(value, draw)?))
    }

    /// Checks that every result can be encoded. Only a hexadecimal template can be invalid.
    pub(super) fn check(&self) -> Result<(), String> {
        let Payload::Hex(Template(pieces)) = self else { return Ok(()) };
        for piece in pieces {
            if let Piece::Text(text) = piece
                && pgraft_host::from_hex(text).is_none()
            {
                return Err(format!("hex: \"{text}\" is not pairs of hexadecimal digits"));
            }
        }
        Ok(())
    }

    pub(super) fn bytes(&self, numbers: &mut Numbers<'_>) -> Vec<u8> {
        match self {
            Payload::Text(template) => template.text(numbers).into_bytes(),
            Payload::Hex(template) => {
                pgraft_host::from_hex(&template.text(numbers)).expect("each piece was checked")
            }
            Payload::Json(json) => json.value(numbers).to_string().into_bytes(),
        }
    }
}

impl Json {
    fn parse(value: Value, draw: &BTreeMap<String, Range>) -> Result<Json, String> {
        Ok(match value {
            Value::String(text) => Json::Text(Template::parse(&text, draw, false)?),
            Value::Array(values) => {
                let parsed = values.into_iter().map(|value| Json::parse(value, draw));
                Json::List(parsed.collect::<Result<_, _>>()?)
            }
            Value::Object(table) => {
                let parsed = table
                    .into_iter()
                    .map(|(key, value)| Ok::<_, String>((key, Json::parse(value, draw)?)));
                Json::Table(parsed.collect::<Result<_, _>>()?)
            }
            plain => Json::Plain(plain),
        })
    }

    fn value(&self, numbers: &mut Numbers<'_>) -> Value {
        match self {
            Json::Plain(value) => value.clone(),
            Json::Text(template) => match template.number(numbers) {
                Some(number) => Value::from(number),
                None => Value::from(template.text(numbers)),
            },
            Json::List(values) => values.iter().map(|value| value.value(numbers)).collect(),
            Json::Table(table) => {
                table.iter().map(|(key, value)| (key.clone(), value.value(numbers))).collect()
            }
        }
    }
}
