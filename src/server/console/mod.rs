//! The web console: pages below `/console` on the HTTP port, for people who look at the cluster.
//!
//! A browser loads the page and its scripts from this node (`assets`), and makes calls to this node only. The calls
//! read, and never change anything, except that `meridian dev` lets them kill and restart its nodes:
//!
//! | path | method | answer | module |
//! |---|---|---|---|
//! | `/console/`, `/console/…` | GET | the page and its files | `assets` |
//! | `/console/session` | GET | who the user is, or that a token is needed | `sessions` |
//! | `/console/session` | POST | takes a token, and answers with a cookie | `sessions` |
//! | `/console/session/end` | POST | ends the session | `sessions` |
//! | `/console/call/NAME` | POST | the answer to one question | `calls` |
//! | `/console/events?show=PAGE` | GET | what the page shows, and each change of it | `events` |
//!
//! A request passes these checks, in this order: where it comes from, and for which site the browser sent it (`guard`);
//! who sends it (`sessions`); and whether this user may read what it asks for, by the same checks as gRPC (`access`),
//! with all grants reduced to reading.
//!
//! What the page shows of other nodes, they have reported by themselves. Every node sends its figures to the members of
//! the placement driver (`reports`), which keep them for half a day (`history`). So no page asks all nodes, and none
//! scans keys.

mod assets;
pub(crate) mod calls;
mod events;
mod figures;
mod guard;
mod heat;
mod messages;
mod node_events;
mod recent;
#[cfg(test)]
mod released_tests;
mod reports;
mod sessions;
mod text;
mod traffic;
mod views;

pub(super) use guard::Reach;

use super::{
    Process,
    access::{Proof, Sender},
};
use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header},
};
use guard::Site;
use http_body_util::{BodyExt as _, Limited};
use meridian_base::error::{Error, ErrorKind};
use reports::Reports;
use serde_json::{Value, json};
use sessions::Sessions;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Where the pages are.
const ROOT: &str = "/console";
/// Largest body of a request. A key has at most 64 KiB, and is sent in hexadecimal.
const BODY_BYTES_MAX: usize = 256 << 10;
/// Most bodies above [`SHORT_BODY_BYTES`] that are received at the same time.
const LONG_BODIES_MAX: usize = 8;
const SHORT_BODY_BYTES: usize = 16 << 10;
/// A body must arrive within this time, because a long one holds a permit before its sender has logged in.
const BODY_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(30);
/// Most pages that are open at the same time.
const STREAMS_MAX: usize = 256;

/// Headers of every answer. A browser then runs no script but ours, sends nothing elsewhere, shows the page in no frame
/// of another site, and keeps nothing.
const HEADERS: [(HeaderName, &str); 6] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; object-src 'none'",
    ),
    (header::CACHE_CONTROL, "no-store"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
];

/// The console of one node.
pub(crate) struct Console {
    process: Arc<Process>,
    sessions: Sessions,
    reports: Arc<Reports>,
    streams: Arc<Semaphore>,
    long_bodies: Semaphore,
}

/// Why a request is refused.
struct Refusal {
    status: StatusCode,
    /// The name of the reason, for the page.
    kind: String,
    message: String,
}

impl Refusal {
    fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, kind: String::new(), message: message.into() }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let status = match error.kind() {
            ErrorKind::Unauthenticated => StatusCode::UNAUTHORIZED,
            ErrorKind::PermissionDenied => StatusCode::FORBIDDEN,
            ErrorKind::InvalidField | ErrorKind::KeyOutOfDomain | ErrorKind::RangeInverted => StatusCode::BAD_REQUEST,
            ErrorKind::KeyspaceUnknown | ErrorKind::WrongPartition => StatusCode::NOT_FOUND,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { status, kind: error.kind().as_str().to_owned(), message: error.message.into_owned() }
    }
}

type Answer = Result<Response<Body>, Refusal>;

impl Console {
    pub(crate) fn new(process: Arc<Process>, http: std::net::SocketAddr) -> Arc<Self> {
        let reports = Reports::start(Arc::clone(&process), http);
        let streams = Arc::new(Semaphore::new(STREAMS_MAX));
        Arc::new(Self {
            process,
            sessions: Sessions::default(),
            reports,
            streams,
            long_bodies: Semaphore::new(LONG_BODIES_MAX),
        })
    }

    /// Answers a request to the HTTP port that is neither for metrics nor for health.
    pub(super) async fn answer(self: &Arc<Self>, reach: Reach, request: Request) -> Response<Body> {
        let answer = self.route(reach, request).await;
        let mut response = answer.unwrap_or_else(|refusal| {
            let error = json!({ "error": { "kind": refusal.kind, "message": refusal.message } });
            let mut response = json_response(&error);
            *response.status_mut() = refusal.status;
            response
        });
        for (name, value) in HEADERS {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    async fn route(self: &Arc<Self>, reach: Reach, request: Request) -> Answer {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let path = if path == "/" { Some("") } else { path.strip_prefix(ROOT) };
        let unknown =
            || Refusal::new(StatusCode::NOT_FOUND, format!("there is nothing here; the console is at {ROOT}/"));
        let path = path.filter(|path| path.is_empty() || path.starts_with('/')).ok_or_else(unknown)?;
        let hosts = &self.process.config.console_hosts;
        let site = guard::site(&self.process.advertised, hosts, reach, &head)?;
        let is_get = matches!(head.method, Method::GET | Method::HEAD);
        if is_get && path.is_empty() {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
            response.headers_mut().insert(header::LOCATION, HeaderValue::from_static("/console/"));
            return Ok(response);
        }
        if is_get && let Some((kind, content)) = assets::find(path) {
            let mut response = Response::new(Body::from(content));
            response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
            return Ok(response);
        }
        guard::check_call(&site, &head)?;
        let proof = |headers: &HeaderMap| self.proof(&site, headers);
        match (&head.method, path) {
            (&Method::GET, "/session") => Ok(self.who(reach, &proof(&head.headers))),
            (&Method::POST, "/session") => self.log_in(reach, &site, &read(body, &self.long_bodies).await?),
            (&Method::POST, "/session/end") => Ok(self.log_out(&site, &head.headers)),
            (&Method::GET, "/events") => {
                let proof = proof(&head.headers);
                self.sender(reach, &proof)?;
                let place = Arc::clone(&self.streams).try_acquire_owned();
                let place = place.map_err(|_none_left| {
                    let message = format!("{STREAMS_MAX} pages of this console are open already; close some");
                    Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message)
                })?;
                Ok(events::stream(Arc::clone(self), reach, proof, head.uri.query().unwrap_or_default(), place))
            }
            (&Method::POST, path) if path.starts_with("/call/") => {
                let sender = self.sender(reach, &proof(&head.headers))?;
                let arguments = serde_json::from_slice(&read(body, &self.long_bodies).await?);
                let arguments = arguments.map_err(|error| {
                    Refusal::new(StatusCode::BAD_REQUEST, format!("the body of a call is JSON: {error}"))
                })?;
                let answer = calls::answer(&self.process, &sender, &path["/call/".len()..], &arguments).await;
                let running = self.process.running()?;
                let answer = self.process.outlet(&sender).pass(running.responder.node(), Ok(answer?), false)?;
                Ok(response_of_json(answer.encode(&self.process, |value| value.to_string().into()).into_inner()))
            }
            (_, "/session" | "/session/end" | "/events") => {
                Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, format!("{path} does not take {}", head.method)))
            }
            (&Method::GET | &Method::HEAD, _) => Err(unknown()),
            _ => Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "the console only reads")),
        }
    }

    /// What proves who sends a request: the session in its cookie, or nothing.
    fn proof(&self, site: &Site, headers: &HeaderMap) -> Login {
        site.cookie(headers).map_or(Login::None, |cookie| match self.sessions.find(&cookie) {
            Some(proof) => Login::Session(cookie, proof),
            None => Login::Ended,
        })
    }

    /// The user who sends a request, with the rights that they have now.
    fn sender(&self, reach: Reach, login: &Login) -> Result<Sender, Refusal> {
        let proof = match login {
            Login::Session(_, proof) => proof,
            // On this machine, people need no token if requests without one are allowed.
            _ if reach.is_loopback => &Proof::Nothing,
            Login::Ended => return Err(needs_login("the session has ended: log in again")),
            Login::None => return Err(needs_login("log in with a token")),
        };
        let sender = self.process.reader(proof, reach.from);
        if let (Err(error), Login::Session(cookie, _)) = (&sender, login)
            && error.kind() == ErrorKind::Unauthenticated
        {
            self.sessions.end(cookie);
        }
        Ok(sender?)
    }

    /// Whether the stream of a page may go on. This does not count as a request of the session.
    fn is_open(&self, login: &Login) -> bool {
        !matches!(login, Login::Session(cookie, _) if !self.sessions.exists(cookie))
    }

    fn who(&self, reach: Reach, login: &Login) -> Response<Body> {
        json_response(&match self.sender(reach, login) {
            Ok(sender) => json!({ "user": sender.who().user, "has_session": matches!(login, Login::Session(..)) }),
            Err(refusal) => json!({ "user": null, "kind": refusal.kind, "message": refusal.message }),
        })
    }

    fn log_in(&self, reach: Reach, site: &Site, body: &[u8]) -> Answer {
        let given: Value = serde_json::from_slice(body).unwrap_or_default();
        let proof = given["token"].as_str().and_then(Proof::of_token);
        let proof = proof.ok_or_else(|| needs_login("this is no token; one begins with \"mrd1.\""))?;
        let sender = self.process.reader(&proof, reach.from)?;
        let mut response = json_response(&json!({ "user": sender.who().user, "has_session": true }));
        let cookie = site.set_cookie(&self.sessions.open(proof));
        response.headers_mut().insert(header::SET_COOKIE, cookie);
        Ok(response)
    }

    fn log_out(&self, site: &Site, headers: &HeaderMap) -> Response<Body> {
        if let Some(cookie) = site.cookie(headers) {
            self.sessions.end(&cookie);
        }
        json_response(&json!({}))
    }
}

/// What the cookie of a request says.
enum Login {
    /// There is none.
    None,
    /// Its session has ended.
    Ended,
    /// A session, with the proof that began it.
    Session(String, Proof),
}

fn needs_login(message: &str) -> Refusal {
    let kind = ErrorKind::Unauthenticated.as_str().to_owned();
    Refusal { status: StatusCode::UNAUTHORIZED, kind, message: message.to_owned() }
}

fn json_response(value: &Value) -> Response<Body> {
    response_of_json(value.to_string().into())
}

fn response_of_json(text: bytes::Bytes) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

async fn read(body: Body, long_bodies: &Semaphore) -> Result<Vec<u8>, Refusal> {
    let too_long = |_| Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, format!("at most {BODY_BYTES_MAX} bytes are read"));
    let busy = |_| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "too many long requests arrive at once; try again");
    let late = |_| Refusal::new(StatusCode::REQUEST_TIMEOUT, "the request has not arrived in time");

    let deadline = tokio::time::Instant::now() + BODY_TIME_MAX;
    let mut body = Limited::new(body, BODY_BYTES_MAX);
    let mut bytes = Vec::new();
    let mut permit = None;
    while let Some(frame) = tokio::time::timeout_at(deadline, body.frame()).await.map_err(late)? {
        bytes.extend_from_slice(&frame.map_err(too_long)?.into_data().unwrap_or_default());
        if permit.is_none() && bytes.len() > SHORT_BODY_BYTES {
            permit = Some(long_bodies.try_acquire().map_err(busy)?);
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unfinished_body_gives_its_permit_back() {
        use futures_util::{StreamExt as _, stream};
        let begun = stream::iter([Ok::<_, std::io::Error>(vec![0; SHORT_BODY_BYTES + 1])]).chain(stream::pending());
        let permits = Semaphore::new(1);
        assert_eq!(read(Body::from_stream(begun), &permits).await.err().unwrap().status, StatusCode::REQUEST_TIMEOUT);
        assert_eq!(permits.available_permits(), 1);
    }

    #[tokio::test]
    async fn long_bodies_are_refused() {
        for (bytes, permits, status) in [
            (BODY_BYTES_MAX, 1, None),
            (BODY_BYTES_MAX + 1, 1, Some(StatusCode::PAYLOAD_TOO_LARGE)),
            (SHORT_BODY_BYTES, 0, None),
            (SHORT_BODY_BYTES + 1, 0, Some(StatusCode::SERVICE_UNAVAILABLE)),
        ] {
            let result = read(Body::from(vec![0; bytes]), &Semaphore::new(permits)).await;
            assert_eq!(result.err().map(|refusal| refusal.status), status);
        }
    }
}
