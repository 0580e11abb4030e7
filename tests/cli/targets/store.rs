//! A small S3 store in memory, on loopback, which can lack features and fail as real ones do. It checks no signatures.

use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, BufRead as _, BufReader, Read, Write},
    net::TcpListener,
    path::Path,
    sync::Arc,
};
use tokio_rustls::rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};

/// What a store does differently from Amazon's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quirk {
    /// Answers a conditional put with `NotImplemented` and this status.
    NoConditions(u16),
    /// Needs a checksum in each put.
    ObjectLock,
    NoChecksums,
}

/// What happens to one request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Refuse(u16, &'static str),
    /// It is carried out, and the connection stays silent.
    NoAnswer,
    /// It is carried out, and the connection ends within the answer.
    HalfAnswer,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) files: BTreeMap<String, Vec<u8>>,
    pub(super) quirk: Option<Quirk>,
    /// Each fault hits the first request that has its method, and its text in the URL.
    pub(super) faults: Vec<(&'static str, &'static str, Fault)>,
}

pub(super) struct Store {
    pub(super) url: String,
    pub(super) state: Arc<Mutex<State>>,
}

impl Store {
    /// Serves the bucket `b` until the tests end. `certificates` is a folder of `meridian cert new`.
    pub(super) fn start(certificates: Option<&Path>) -> Self {
        let (listener, tls) = (TcpListener::bind("127.0.0.1:0").unwrap(), certificates.map(tls_config));
        let url = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, listener.local_addr().unwrap());
        let store = Self { url, state: Arc::default() };
        let state = Arc::clone(&store.state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (state, tls) = (Arc::clone(&state), tls.clone());
                std::thread::spawn(move || match tls {
                    Some(tls) => serve(StreamOwned::new(ServerConnection::new(tls).unwrap(), stream), &state),
                    None => serve(stream, &state),
                });
            }
        });
        store
    }
}

fn tls_config(folder: &Path) -> Arc<ServerConfig> {
    let certificate = CertificateDer::from_pem_file(folder.join("tls.crt")).unwrap();
    let key = PrivateKeyDer::from_pem_file(folder.join("tls.key")).unwrap();
    let builder = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    Arc::new(builder.with_single_cert(vec![certificate], key).unwrap())
}

struct Request {
    method: String,
    url: String,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

/// Answers one request.
fn serve(stream: impl Read + Write, state: &Mutex<State>) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let lines = (&mut stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let Some((method, url)) = head.first().and_then(|line| line.split_once(' ')) else { return Ok(()) };
    let headers = head.iter().filter_map(|line| line.split_once(": "));
    let headers: BTreeMap<_, _> = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
    let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body)?;
    let url = url.trim_end_matches(" HTTP/1.1").replace("%2F", "/");
    let (fault, (status, body)) = state.lock().handle(Request { method: method.to_owned(), url, headers, body });
    let sent = match fault {
        Some(Fault::NoAnswer) => return stream.read_to_end(&mut Vec::new()).map(drop),
        Some(Fault::HalfAnswer) => &body[..body.len() / 2],
        _ => &body,
    };
    let head = format!(
        "HTTP/1.1 {status} -\r\nContent-Length: {}\r\nETag: \"1\"\r\nConnection: close\r\n\
         Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\n",
        body.len()
    );
    stream.get_mut().write_all(&[head.as_bytes(), sent].concat())?;
    stream.get_mut().flush()
}

fn refusal(status: u16, code: &str) -> (u16, Vec<u8>) {
    (status, format!("<Error><Code>{code}</Code><Message>says the store</Message></Error>").into_bytes())
}

impl State {
    fn handle(&mut self, request: Request) -> (Option<Fault>, (u16, Vec<u8>)) {
        let hit =
            self.faults.iter().position(|(method, text, _)| request.method == *method && request.url.contains(text));
        match hit.map(|at| self.faults.remove(at).2) {
            Some(Fault::Refuse(status, code)) => (None, refusal(status, code)),
            fault => (fault, self.answer(request)),
        }
    }

    fn answer(&mut self, Request { method, url, headers, body }: Request) -> (u16, Vec<u8>) {
        let (path, query) = url.split_once('?').unwrap_or((&url, ""));
        let Some(key) = path.strip_prefix("/b").map(|key| key.trim_start_matches('/')) else {
            return refusal(404, "NoSuchBucket");
        };
        let (is_conditional, has_checksum) =
            (headers.contains_key("if-none-match"), headers.contains_key("x-amz-checksum-sha256"));
        match (&*method, self.quirk) {
            ("GET", _) if key.is_empty() => (200, self.list(query).into_bytes()),
            ("GET", _) => self.files.get(key).map_or_else(|| refusal(404, "NoSuchKey"), |file| (200, file.clone())),
            ("PUT", Some(Quirk::NoConditions(status))) if is_conditional => refusal(status, "NotImplemented"),
            ("PUT", Some(Quirk::ObjectLock)) if !has_checksum => refusal(400, "InvalidRequest"),
            ("PUT", Some(Quirk::NoChecksums)) if has_checksum => refusal(400, "InvalidArgument"),
            ("PUT", _) if is_conditional && self.files.contains_key(key) => refusal(412, "PreconditionFailed"),
            ("PUT", _) => {
                self.files.insert(key.to_owned(), body);
                (200, Vec::new())
            }
            ("DELETE", _) => {
                self.files.remove(key);
                (204, Vec::new())
            }
            // Such as `DeleteObjects`.
            _ => refusal(501, "NotImplemented"),
        }
    }

    fn list(&self, query: &str) -> String {
        let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix=")).unwrap_or_default();
        let entries = self.files.iter().filter_map(|(key, file)| {
            Some(match key.strip_prefix(prefix)?.split_once('/').filter(|_| query.contains("delimiter=")) {
                Some((folder, _)) => format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>"),
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    file.len()
                ),
            })
        });
        let entries: String = entries.collect::<BTreeSet<_>>().into_iter().collect();
        format!("<ListBucketResult>{}</ListBucketResult>", entries.replace('\r', "&#13;"))
    }
}
