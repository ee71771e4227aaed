//! A small HTTP client that shows the bytes of the answer.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use serde_json::Value;

use crate::cluster::WAIT_TIMEOUT;

/// An answer whose body is read in parts.
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) is_chunked: bool,
    length: usize,
    reader: BufReader<TcpStream>,
}

/// Sends a request. An empty body means GET.
pub(crate) fn send(address: &str, path: &str, body: &str) -> HttpResponse {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let method = if body.is_empty() { "GET" } else { "POST" };
    let length = body.len();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nhost: {address}\r\ncontent-type: application/json\r\n\
         content-length: {length}\r\n\r\n{body}"
    )
    .unwrap();
    let mut reader = BufReader::new(stream);
    let status = line(&mut reader).split(' ').nth(1).unwrap().parse().unwrap();
    let (mut is_chunked, mut length) = (false, 0);
    loop {
        let header = line(&mut reader).to_lowercase();
        match header.split_once(": ") {
            Some(("transfer-encoding", kind)) => is_chunked = kind == "chunked",
            Some(("content-length", bytes)) => length = bytes.parse().unwrap(),
            Some(_) => {}
            None => return HttpResponse { status, is_chunked, length, reader },
        }
    }
}

/// Sends JSON and returns the status and the JSON of the answer.
pub(crate) fn post(address: &str, path: &str, body: &str) -> (u16, Value) {
    let mut answer = send(address, path, body);
    let text = answer.text();
    (answer.status, serde_json::from_str(&text).unwrap_or_else(|_| panic!("not JSON: {text}")))
}

impl HttpResponse {
    /// The body of an answer with a length.
    pub(crate) fn text(&mut self) -> String {
        let mut body = vec![0; self.length];
        self.reader.read_exact(&mut body).unwrap();
        String::from_utf8(body).unwrap()
    }

    /// The next chunk as JSON; `None` at the end.
    pub(crate) fn chunk(&mut self) -> Option<Value> {
        assert!(self.is_chunked);
        let size = usize::from_str_radix(&line(&mut self.reader), 16).unwrap();
        let mut chunk = vec![0; size + 2];
        self.reader.read_exact(&mut chunk).unwrap();
        (size > 0).then(|| serde_json::from_slice(&chunk).unwrap())
    }
}

fn line(reader: &mut impl BufRead) -> String {
    let mut line = String::new();
    reader.read_line(&mut line).unwrap();
    line.trim_end().to_owned()
}
