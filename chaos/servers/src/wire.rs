//! A client for tests that choose each message of PostgreSQL's protocol, and when it is sent.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;

use crate::PATIENCE;

/// A message from the client. All use the unnamed portal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// A simple query.
    Query(&'a str),
    /// Prepares the unnamed statement.
    Parse(&'a str),
    /// Describes the statement of this name.
    Describe(&'a str),
    /// Binds the statement of this name.
    Bind(&'a str),
    /// Asks for this number of rows, or with 0 for all.
    Execute(u32),
    /// Asks for the answers so far.
    Flush,
    /// Ends a request.
    Sync,
}

impl Message<'_> {
    /// The encoded message.
    pub fn bytes(&self) -> Vec<u8> {
        let (kind, body): (u8, Vec<u8>) = match self {
            Message::Query(text) => (b'Q', format!("{text}\0").into()),
            Message::Parse(text) => (b'P', format!("\0{text}\0\0\0").into()),
            Message::Describe(name) => (b'D', format!("S{name}\0").into()),
            Message::Bind(name) => (b'B', format!("\0{name}\0\0\0\0\0\0\0").into()),
            Message::Execute(rows) => (b'E', [&[0][..], &rows.to_be_bytes()].concat()),
            Message::Flush => (b'H', Vec::new()),
            Message::Sync => (b'S', Vec::new()),
        };
        [vec![kind], with_length(&body)].concat()
    }
}

fn with_length(body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 4).expect("tests send small messages");
    [&length.to_be_bytes(), body].concat()
}

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// A session. A broken connection gives the answer `FATAL closed`.
pub struct Wire(BufReader<Box<dyn Stream>>);

/// Opens a connection whose reads have a time limit.
///
/// # Errors
/// If nobody listens.
pub fn dial(host: &str, port: u16) -> Result<TcpStream, String> {
    let stream = TcpStream::connect((host, port)).and_then(|stream| {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE)).map(|()| stream)
    });
    stream.map_err(|why| format!("{host}:{port}: {why}"))
}

impl Wire {
    /// Begins a login without a password. [`Wire::answer`] returns its result.
    pub fn start(stream: impl Read + Write + Send + 'static, user: &str) -> Wire {
        let mut wire = Wire(BufReader::new(Box::new(stream)));
        let words = format!("\0\x03\0\0user\0{user}\0database\0postgres\0\0");
        wire.write(&with_length(words.as_bytes()));
        wire
    }

    /// Sends bytes at once.
    pub fn write(&mut self, bytes: &[u8]) {
        let stream = self.0.get_mut();
        let _seen_by_the_next_read = stream.write_all(bytes).and_then(|()| stream.flush());
    }

    /// Sends messages at once.
    pub fn send(&mut self, messages: &[Message<'_>]) {
        self.write(&Vec::from_iter(messages.iter().flat_map(Message::bytes)));
    }

    /// Reads up to a message of one of these types. Returns the last row of one column, or the
    /// error, for example `ERROR 42P01`.
    pub fn read_until(&mut self, kinds: &[u8]) -> String {
        let mut result = String::new();
        while !result.starts_with("FATAL") {
            let Some((kind, body)) = self.receive() else { return "FATAL closed".to_owned() };
            let text = String::from_utf8_lossy(&body[if kind == b'D' { 6 } else { 0 }..]);
            let field = |tag| text.split('\0').find_map(|it| it.strip_prefix(tag)).unwrap_or("");
            match kind {
                b'D' | b'd' => result = text.trim().to_owned(),
                b'E' => result = format!("{} {}", field('V'), field('C')),
                _ => {}
            }
            if kinds.contains(&kind) {
                break;
            }
        }
        result
    }

    /// The same up to ReadyForQuery.
    pub fn answer(&mut self) -> String {
        self.read_until(b"Z")
    }

    /// Sends a simple query, and returns the answer.
    pub fn ask(&mut self, text: &str) -> String {
        self.send(&[Message::Query(text)]);
        self.answer()
    }

    fn receive(&mut self) -> Option<(u8, Vec<u8>)> {
        let mut head = [0; 5];
        self.0.read_exact(&mut head).ok()?;
        let [kind, length @ ..] = head;
        let mut body = vec![0; (u32::from_be_bytes(length) as usize).checked_sub(4)?];
        self.0.read_exact(&mut body).ok().map(|()| (kind, body))
    }
}
