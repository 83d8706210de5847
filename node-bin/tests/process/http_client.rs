//! An HTTP/1.1 client that returns the chunks of a response as they arrive.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
};

use crate::member::DEADLINE;

/// A response whose body is not read yet.
pub(crate) struct HttpResponse {
    pub status: u16,
    /// Headers by lower-case name.
    pub headers: BTreeMap<String, String>,
    body: BufReader<TcpStream>,
}

/// Sends a request and reads the head of the response.
pub(crate) fn send(
    port: u16,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> HttpResponse {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let length = body.len().to_string();
    let own = [("host", "localhost"), ("content-length", &*length)];
    let headers = own.iter().chain(headers);
    let headers = headers.map(|(name, value)| format!("{name}: {value}\r\n"));
    let head = format!(
        "{method} {path} HTTP/1.1\r\n{}\r\n",
        headers.collect::<String>()
    );
    stream.write_all(head.as_bytes()).unwrap();
    stream.write_all(body.as_bytes()).unwrap();

    let mut body = BufReader::new(stream);
    let first = line(&mut body);
    let status = first.split(' ').nth(1).unwrap().parse().unwrap();
    let lines = std::iter::from_fn(|| Some(line(&mut body)).filter(|line| !line.is_empty()));
    let headers = lines.map(|line| {
        let (name, value) = line.split_once(": ").unwrap();
        (name.to_lowercase(), value.to_owned())
    });
    let headers = headers.collect();
    HttpResponse {
        status,
        headers,
        body,
    }
}

fn line(reader: &mut impl BufRead) -> String {
    let mut line = String::new();
    reader.read_line(&mut line).unwrap();
    line.trim_end().to_owned()
}

impl HttpResponse {
    /// The next chunk; `None` after the last.
    pub(crate) fn chunk(&mut self) -> Option<String> {
        assert_eq!(self.headers["transfer-encoding"], "chunked");
        let length = usize::from_str_radix(&line(&mut self.body), 16).unwrap();
        let chunk = self.read(length);
        assert_eq!(line(&mut self.body), "");
        Some(chunk).filter(|chunk| !chunk.is_empty())
    }

    /// The rest of the body.
    pub(crate) fn text(&mut self) -> String {
        match self.headers.get("content-length") {
            Some(length) => self.read(length.parse().unwrap()),
            None => std::iter::from_fn(|| self.chunk()).collect(),
        }
    }

    fn read(&mut self, length: usize) -> String {
        let mut bytes = vec![0; length];
        self.body.read_exact(&mut bytes).unwrap();
        String::from_utf8(bytes).unwrap()
    }
}
