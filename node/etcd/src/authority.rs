//! Lets `etcdctl` 3.4, and programs with version 3.5.0 of etcd's client for Go, send requests.
//!
//! They send URLs as the HTTP/2 header `:authority`, where only a host and a port are allowed. The
//! HTTP library refuses such requests before they reach a service. The server does not use the
//! value of this header, so this module replaces it with zeros. The number of characters stays the
//! same, because client and server must agree on the moment at which their tables of earlier
//! headers are full (HPACK, RFC 7541).

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// Larger frames are refused by the server.
const FRAME_BYTES_MAX: usize = 16 << 10;
const HEADERS_FRAME: u8 = 1;
/// Flags of a HEADERS frame whose block does not begin at once: padded, and with priority.
const OTHER_LAYOUT: u8 = 0x28;
/// Index of `:authority` in HPACK's static table.
const AUTHORITY: usize = 1;
/// HPACK's Huffman code: the characters whose codes have this number of bits, in ascending order.
const CODES: [(u32, &[u8]); 10] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\0$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
];

/// Buffers and repairs the data of a client, until it is clear that its requests need no change.
#[derive(Debug, Default)]
pub struct AuthorityRepair {
    data: Vec<u8>,
    /// Length of the beginning of `data` that the server can read.
    ready: usize,
    has_preface: bool,
    is_done: bool,
}

impl AuthorityRepair {
    /// Whether the server can read the following data directly from the connection.
    pub fn is_done(&self) -> bool {
        self.is_done && self.data.is_empty()
    }

    /// Data for the server. Call [`AuthorityRepair::consume`] when it has taken them.
    pub fn ready(&self) -> &[u8] {
        &self.data[..self.ready]
    }

    /// Removes this many bytes from the beginning of [`AuthorityRepair::ready`].
    pub fn consume(&mut self, bytes: usize) {
        self.data.drain(..bytes);
        self.ready -= bytes;
    }

    /// Takes data from the client. Empty data means that the client has finished sending.
    pub fn receive(&mut self, data: &[u8]) {
        self.data.extend_from_slice(data);
        self.is_done |= data.is_empty();
        while !self.is_done && self.advance().is_some() {}
        if self.is_done {
            self.ready = self.data.len();
        }
    }

    /// Releases the next frame. `None` if it is not complete.
    fn advance(&mut self) -> Option<()> {
        let rest = &self.data[self.ready..];
        if !self.has_preface {
            self.is_done = !PREFACE.starts_with(&rest[..rest.len().min(PREFACE.len())]);
            self.has_preface = rest.len() >= PREFACE.len();
            self.ready += if self.has_preface { PREFACE.len() } else { 0 };
            return self.has_preface.then_some(());
        }
        let &[high, middle, low, kind, flags, ..] = rest.first_chunk::<FRAME_HEADER_BYTES>()?;
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        if length > FRAME_BYTES_MAX || (kind == HEADERS_FRAME && flags & OTHER_LAYOUT != 0) {
            self.is_done = true;
            return None;
        }
        let block = rest.get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + length)?;
        let authority = (kind == HEADERS_FRAME).then(|| Literal::authority(block)).flatten();
        let Some(authority) = authority else {
            self.ready += FRAME_HEADER_BYTES + length;
            return Some(());
        };
        let Some(characters) = authority.characters_if_invalid(block) else {
            self.is_done = true;
            return None;
        };
        let zeros = [integer_bytes(characters), vec![b'0'; characters]].concat();
        let length = length - (authority.end - authority.start) + zeros.len();
        let start = self.ready + FRAME_HEADER_BYTES;
        self.data.splice(start + authority.start..start + authority.end, zeros);
        self.data[self.ready..self.ready + 3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
        self.ready = start + length;
        Some(())
    }
}

/// Where a text is in a block of compressed headers.
struct Literal {
    /// The length of the text is here, before the text.
    start: usize,
    text: usize,
    end: usize,
}

impl Literal {
    fn read(block: &[u8], start: usize) -> Option<Literal> {
        let (length, text) = integer(block, start, 7)?;
        let end = text + length;
        (end <= block.len()).then_some(Literal { start, text, end })
    }

    /// Finds the text of `:authority`. `None` if it is not there.
    fn authority(block: &[u8]) -> Option<Literal> {
        let mut at = 0;
        loop {
            // The first bits: 1 for a header from a table, 01 for a literal that is added to the
            // table, 001 for a new size of the table, 000 for another literal.
            let (prefix_bits, is_literal) = match *block.get(at)? {
                0x80.. => (7, false),
                0x40.. => (6, true),
                0x20.. => (5, false),
                _ => (4, true),
            };
            let (name, next) = integer(block, at, prefix_bits)?;
            at = next;
            if is_literal {
                if name == 0 {
                    at = Literal::read(block, at)?.end;
                }
                let value = Literal::read(block, at)?;
                if name == AUTHORITY {
                    return Some(value);
                }
                at = value.end;
            }
        }
    }

    /// The number of characters, if the text is not a host with a port.
    fn characters_if_invalid(&self, block: &[u8]) -> Option<usize> {
        let text = &block[self.text..self.end];
        let is_compressed = block[self.start] & 0x80 != 0;
        let text = if is_compressed { decompressed(text)? } else { text.to_vec() };
        let is_valid = |byte: &u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(byte);
        (!text.iter().all(is_valid)).then_some(text.len())
    }
}

/// An integer of HPACK, and the position after it.
fn integer(block: &[u8], at: usize, prefix_bits: u32) -> Option<(usize, usize)> {
    let prefix_max = (1 << prefix_bits) - 1;
    let mut value = usize::from(*block.get(at)?) & prefix_max;
    if value < prefix_max {
        return Some((value, at + 1));
    }
    for part in 0..3 {
        let byte = usize::from(*block.get(at + 1 + part)?);
        value += (byte & 0x7f) << (7 * part);
        if byte < 0x80 {
            return Some((value, at + 2 + part));
        }
    }
    None
}

/// The length of a text that is not compressed.
fn integer_bytes(value: usize) -> Vec<u8> {
    let Some(mut rest) = value.checked_sub(0x7f) else {
        return vec![value as u8];
    };
    let mut bytes = vec![0x7f];
    while rest >= 0x80 {
        bytes.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    bytes.push(rest as u8);
    bytes
}

/// `None` if the text contains characters that are not in [`CODES`].
fn decompressed(compressed: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    // The bits since the last character, and their number.
    let (mut code, mut bits) = (0, 0);
    for at in 0..compressed.len() * 8 {
        code = code << 1 | u32::from(compressed[at / 8] >> (7 - at % 8) & 1);
        bits += 1;
        if let Some(character) = character(code, bits) {
            text.push(character);
            (code, bits) = (0, 0);
        }
    }
    // The last byte is filled with ones.
    (bits < 8 && code == (1 << bits) - 1).then_some(text)
}

/// The character with this code. The first code of each length follows the last shorter one.
fn character(code: u32, bits: u32) -> Option<u8> {
    let (mut first, mut first_bits) = (0, 0);
    for (length, characters) in CODES {
        first <<= length - first_bits;
        first_bits = length;
        if length == bits {
            return characters.get(code.checked_sub(first)? as usize).copied();
        }
        first += characters.len() as u32;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The beginning of a connection whose first request has this text as `:authority`.
    fn connection(text: &[u8], is_compressed: bool) -> Vec<u8> {
        let mut length = integer_bytes(text.len());
        length[0] |= if is_compressed { 0x80 } else { 0 };
        // POST, http, the path "/a" as a literal, then the authority, then the next header.
        let block = [&[0x83, 0x86, 0x44, 2, b'/', b'a', 0x41], &length[..], text, &[0x90]].concat();
        let header = [0, 0, block.len() as u8, HEADERS_FRAME, 4, 0, 0, 0, 1];
        let settings = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 4, 0, 0, 255, 255];
        [PREFACE, &settings, &header, &block].concat()
    }

    /// What the server reads, if the client's data arrive in parts of this size.
    fn read(sent: &[u8], part_bytes: usize) -> Vec<u8> {
        let mut repair = AuthorityRepair::default();
        let mut read = Vec::new();
        for part in sent.chunks(part_bytes) {
            repair.receive(part);
            read.extend_from_slice(repair.ready());
            repair.consume(repair.ready().len());
        }
        read
    }

    #[test]
    fn a_url_becomes_zeros_in_every_request() {
        let zeros = connection(&[b'0'; 200], false);
        let expected = [&zeros[..], &zeros[PREFACE.len()..]].concat();
        let sent = connection(&[b'/'; 200], false);
        let sent = [&sent[..], &sent[PREFACE.len()..]].concat();
        for part_bytes in [1, 30, 1000] {
            assert_eq!(read(&sent, part_bytes), expected);
        }
    }

    /// The compressed texts come from Go's package `hpack`.
    #[test]
    fn compressed_text_keeps_its_number_of_characters() {
        let url = b"\x9d\x29\xae\xe3\x0c\x0e\xe0\x7f"; // http://a:1
        assert_eq!(read(&connection(url, true), 7), connection(&[b'0'; 10], false));
        let host = b"\x08\x9d\x5c\x0b\x81\x70\xdc\x13\x2e\xbf"; // 127.0.0.1:2379
        assert_eq!(read(&connection(host, true), 7), connection(host, true));
        // Every character with a code of at most 15 bits: the printable ones without a backslash.
        let compressed = [
            0x53f8fe7febff2afc7fafebfbf9ff7f4b_u128,
            0x2ec002265a6dc75e7ee7dfffc83feffc,
            0xffd4376f5fc187163c997367d1a756bd,
            0x9b776fe1c797e73fdffdfff3ffc8bffe,
            0x8e324859669cdd3ad14d47afb5884dbd,
        ];
        let mut bytes = compressed.map(u128::to_be_bytes).concat();
        bytes.extend(b"\xfc\x79\xf5\xef\xff\xf7\xfc\xff\xf7\xff\xbf");
        let printable: Vec<u8> = (b' '..=b'~').filter(|&byte| byte != b'\\').collect();
        assert_eq!(decompressed(&bytes), Some(printable));
    }

    #[test]
    fn other_data_stay_as_they_are() {
        let other = b"GET http://a:1 HTTP/1.1\r\n\r\n";
        assert_eq!(read(other, 1), other);
        let whole = connection(b"http://a:1", false);
        for end in 0..whole.len() {
            let mut repair = AuthorityRepair::default();
            repair.receive(&whole[..end]);
            repair.receive(&[]); // the client has ended the connection
            assert_eq!(repair.ready(), &whole[..end]);
        }
    }
}
