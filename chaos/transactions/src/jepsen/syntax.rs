//! Reads the maps of a history one by one, with their line numbers, so that the file need not fit
//! into memory. JSON is read as EDN in which colons are spaces.

use std::io::Read;

use super::value::Value;

/// The size of the largest history.
pub const FILE_BYTES_MAX: u64 = 4 << 30;
const MAP_BYTES_MAX: u64 = 16 << 20;
/// Values need many times the memory of their text, so a larger map is first only measured.
const UNMEASURED_BYTES_MAX: u64 = 1 << 18;
const DEPTH_MAX: usize = 100;
const BUFFER_BYTES: u64 = 1 << 16;

pub(super) struct Reader<'a> {
    input: &'a mut dyn Read,
    /// Has the whole current map.
    buffer: Vec<u8>,
    at: usize,
    /// The bytes that were fetched, in all and since the last map.
    bytes: u64,
    map_bytes: u64,
    /// Whether collections drop their items.
    only_measures: bool,
    pub(super) line: u64,
    /// `None` before the first key of a map of the history.
    is_json: Option<bool>,
    /// The bracket that will close the history.
    closer: Option<u8>,
    token: Vec<u8>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(input: &'a mut dyn Read) -> Result<Reader<'a>, String> {
        let (buffer, at, bytes, map_bytes, is_json, closer, token) = Default::default();
        let mut it = Reader {
            input,
            buffer,
            at,
            bytes,
            map_bytes,
            line: 1,
            is_json,
            closer,
            token,
            only_measures: false,
        };
        it.fetch()?;
        let problem = match it.buffer[..] {
            [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "is in UTF-16; save it as UTF-8",
            [0x1f, 0x8b, ..] | [b'P', b'K', 3, 4, ..] => "is compressed; unpack it first",
            _ if it.buffer.iter().take(16).any(|byte| *byte == 0) => {
                "is binary; Jepsen saves the history as text in history.edn"
            }
            [0xef, 0xbb, 0xbf, ..] => return Ok(Reader { at: 3, ..it }),
            _ => return Ok(it),
        };
        Err(format!("the file {problem}"))
    }

    /// The next map, and the line on which it begins. An error is about [`Reader::line`].
    pub(super) fn next_map(&mut self) -> Result<Option<(u64, Value)>, String> {
        (self.is_json, self.map_bytes) = (None, 0);
        if self.at as u64 >= BUFFER_BYTES {
            self.buffer.drain(..std::mem::take(&mut self.at));
        }
        loop {
            match (self.skip_spaces()?, self.closer) {
                (None, None) => return Ok(None),
                (None, Some(closer)) => {
                    return Err(format!("the file ends without its last {}", closer as char));
                }
                (Some(b'['), None) => self.closer = Some(b']'),
                (Some(b'('), None) => self.closer = Some(b')'),
                (next, closer) if next == closer => self.closer = None,
                _ => match (self.line, self.measured_value()?) {
                    (_, None) => continue,
                    (line, Some(map @ Value::Map(_))) => return Ok(Some((line, map))),
                    (_, Some(other)) => {
                        let expected = "a map such as {:process 0, :type :invoke, :value ...}";
                        return Err(format!("expected {expected}, but found {}", other.quoted()));
                    }
                },
            }
            self.at += 1;
        }
    }

    fn measured_value(&mut self) -> Result<Option<Value>, String> {
        let start = (self.at, self.line, self.is_json);
        let value = self.value(0)?;
        if !std::mem::take(&mut self.only_measures) {
            return Ok(value);
        }
        (self.at, self.line, self.is_json) = start;
        self.value(0)
    }

    #[cold]
    fn fetch(&mut self) -> Result<(), String> {
        let fetched = self.input.take(BUFFER_BYTES).read_to_end(&mut self.buffer);
        let fetched = fetched.map_err(|error| error.to_string())? as u64;
        (self.bytes, self.map_bytes) = (self.bytes + fetched, self.map_bytes + fetched);
        self.only_measures |= fetched > 0 && self.map_bytes > UNMEASURED_BYTES_MAX;
        if self.map_bytes > MAP_BYTES_MAX {
            let limit = MAP_BYTES_MAX >> 20;
            return Err(format!(
                "an operation has more than {limit} MiB; look for an open bracket"
            ));
        }
        if self.bytes > FILE_BYTES_MAX {
            return Err(format!("a history can have {} GiB; record less", FILE_BYTES_MAX >> 30));
        }
        Ok(())
    }

    fn peek(&mut self) -> Result<Option<u8>, String> {
        if self.at == self.buffer.len() {
            self.fetch()?;
        }
        Ok(self.buffer.get(self.at).copied())
    }

    fn take(&mut self) -> Result<u8, String> {
        let byte = self.peek()?.ok_or("the file ends within a value; remove the last operation")?;
        self.at += 1;
        self.line += u64::from(byte == b'\n');
        Ok(byte)
    }

    fn is_space(&self, byte: u8) -> bool {
        byte.is_ascii_whitespace() || byte == b',' || (byte == b':' && self.is_json == Some(true))
    }

    /// Also skips comments. Returns the next byte.
    fn skip_spaces(&mut self) -> Result<Option<u8>, String> {
        let mut is_comment = false;
        while let Some(byte) = self.peek()? {
            is_comment = (is_comment || byte == b';') && !matches!(byte, b'\n' | b'\r');
            if !is_comment && !self.is_space(byte) {
                return Ok(Some(byte));
            }
            self.take()?;
        }
        Ok(None)
    }

    /// `None` for a tag, such as the name of a record, and for a value that `#_` discards.
    fn value(&mut self, depth: usize) -> Result<Option<Value>, String> {
        if depth > DEPTH_MAX {
            return Err(format!("values are nested more than {DEPTH_MAX} deep"));
        }
        let first = self.take()?;
        Ok(Some(match (first, self.peek()?) {
            (b'[', _) => Value::List(self.items(b']', depth)?),
            (b'(', _) => Value::List(self.items(b')', depth)?),
            (b'{', _) => self.map(depth)?,
            (b'"', _) => self.text()?,
            (b']' | b')' | b'}', _) => return Err(format!("unexpected {}", first as char)),
            (b'#', Some(b'{')) => {
                self.at += 1;
                Value::List(self.items(b'}', depth)?)
            }
            (b'#', Some(b'_')) => {
                self.at += 1;
                while self.skip_spaces().and_then(|_| self.value(depth + 1))?.is_none() {}
                return Ok(None);
            }
            (b'#', Some(b'#' | b'\'')) => self.word(first)?,
            (b'#', _) => return self.word(first).map(|_| None),
            _ => self.word(first)?,
        }))
    }

    fn map(&mut self, depth: usize) -> Result<Value, String> {
        let (line, next) = (self.line, self.skip_spaces()?);
        self.is_json.get_or_insert(next == Some(b'"'));
        let items = self.items(b'}', depth)?;
        if items.len() % 2 == 1 && !self.only_measures {
            self.line = line;
            return Err(format!("a key has no value in {}", Value::List(items).quoted()));
        }
        Ok(Value::Map(items))
    }

    fn items(&mut self, closer: u8, depth: usize) -> Result<Vec<Value>, String> {
        let (line, mut items) = (self.line, Vec::new());
        loop {
            match self.skip_spaces()? {
                Some(next) if next == closer => return self.take().map(|_| items),
                None | Some(b']' | b')' | b'}') => {
                    self.line = line;
                    return Err(format!("a bracket is not closed; {} is missing", closer as char));
                }
                Some(_) if self.only_measures => drop(self.value(depth + 1)?),
                Some(_) if items.try_reserve(1).is_err() => {
                    drop(items);
                    return Err("the operation does not fit into memory; allow more".to_owned());
                }
                Some(_) => items.extend(self.value(depth + 1)?),
            }
        }
    }

    fn word(&mut self, first: u8) -> Result<Value, String> {
        self.token.clear();
        self.token.push(first);
        while let Some(byte) = self.peek()? {
            let ends = matches!(byte, b'[' | b']' | b'(' | b')' | b'{' | b'}' | b'"' | b';');
            // A backslash begins a character, which can be a bracket.
            if (ends || self.is_space(byte)) && self.token != b"\\" {
                break;
            }
            self.token.push(byte);
            self.at += 1;
        }
        let word = String::from_utf8_lossy(&self.token);
        let digits = word.strip_suffix('N').or(word.strip_suffix(".0")).unwrap_or(&word);
        Ok(match digits.parse() {
            Ok(number) => Value::Integer(number),
            Err(_) if word == "nil" || word == "null" => Value::Nil,
            Err(_) => Value::Word(word.into_owned()),
        })
    }

    fn text(&mut self) -> Result<Value, String> {
        let (line, mut bytes) = (self.line, Vec::new());
        // Two escapes can form one character.
        let mut units = Vec::new();
        while self.peek()?.is_some() {
            let byte = self.take()?;
            if byte == b'\\' {
                units.push(self.escape()?);
                continue;
            }
            if !units.is_empty() {
                bytes.extend(String::from_utf16_lossy(&std::mem::take(&mut units)).bytes());
            }
            if byte == b'"' {
                return Ok(Value::Text(String::from_utf8_lossy(&bytes).into_owned()));
            }
            bytes.push(byte);
        }
        self.line = line;
        Err("a text is not closed; \" is missing".to_owned())
    }

    fn escape(&mut self) -> Result<u16, String> {
        Ok(u16::from(match self.take()? {
            b'n' => b'\n',
            b't' => b'\t',
            b'r' => b'\r',
            b'b' => 8,
            b'f' => 12,
            b'u' => {
                let digits = [self.take()?, self.take()?, self.take()?, self.take()?];
                let digits = digits.escape_ascii().to_string();
                return u16::from_str_radix(&digits, 16)
                    .map_err(|_| format!("\\u needs four hexadecimal digits, not {digits}"));
            }
            other => other,
        }))
    }
}
