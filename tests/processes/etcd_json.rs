//! Calls etcd's API as JSON over HTTP, without another program.

use super::fleet::PATIENCE;
use serde_json::Value;
use std::{
    io::{self, Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};
use tokio::time::Instant;

/// Calls a method such as `kv/range`, and returns its reply. Repeats the call until it succeeds.
pub(crate) fn call(address: &str, method: &str, request: &Value) -> Value {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let response = post(address, method, &request.to_string()).unwrap_or_else(|error| error.to_string());
        match response.split_once("\r\n\r\n") {
            Some((head, body)) if head.split(' ').nth(1) == Some("200") => return serde_json::from_str(body).unwrap(),
            _ => assert!(Instant::now() < deadline, "{method} {request}: {response}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Calls a method once, and returns the whole response.
pub(crate) fn post(address: &str, method: &str, body: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let length = body.len();
    let request = format!("POST /v3/{method} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
