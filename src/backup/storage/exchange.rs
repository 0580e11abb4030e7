//! One HTTP request to a store: its timeout, and the meaning of its answer.
//!
//! `object_store` has one timeout for requests of all sizes, hides the status of a failed request, and fails a whole list if
//! it dislikes one name. [`Connector`] puts itself between that library and its HTTP client to change these three things.

use futures_util::{TryStreamExt as _, future::BoxFuture};
use http::{Method, StatusCode};
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
    },
    path::Path,
};
use std::{fmt, io, time::Duration};

/// Longest wait for an answer, and for each further part of it.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// An upload gets as much more time as it needs at this rate.
const UPLOAD_BYTES_PER_S_MIN: u64 = 60_000;
/// Most characters of a store's message that are shown.
const MESSAGE_CHARS_MAX: usize = 300;

/// An answer with a status other than success.
#[derive(Debug, thiserror::Error)]
pub(super) struct Refusal {
    pub(super) method: Method,
    pub(super) status: StatusCode,
    /// S3's name of the error, such as `AccessDenied`. Empty if the answer has none.
    pub(super) code: String,
    message: String,
}

impl Refusal {
    fn new(method: Method, status: StatusCode, body: &str) -> Self {
        let text = |tag| element(body, tag).unwrap_or_default().chars().filter(|c| !c.is_control());
        let text = |tag| text(tag).take(MESSAGE_CHARS_MAX).collect();
        Self { method, status, code: text("Code"), message: text("Message") }
    }

    /// Whether the library needs this answer: it tells of a missing file, a file that exists, or a metadata service that
    /// knows only its first protocol.
    fn is_for_library(&self) -> bool {
        match self.status {
            StatusCode::NOT_FOUND => self.code != "NoSuchBucket",
            StatusCode::FORBIDDEN => self.code.is_empty(),
            status => matches!(status, StatusCode::NOT_MODIFIED | StatusCode::PRECONDITION_FAILED),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.status)?;
        [&self.code, &self.message].iter().filter(|text| !text.is_empty()).try_for_each(|text| write!(f, ": {text}"))
    }
}

/// Makes the HTTP clients of a bucket.
#[derive(Debug)]
pub(super) struct Connector {
    /// `false`: the user has set `AWS_TIMEOUT`, which the library obeys.
    pub(super) has_timeouts: bool,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Exchange { client, has_timeouts: self.has_timeouts }))
    }
}

#[derive(Debug)]
struct Exchange {
    client: HttpClient,
    has_timeouts: bool,
}

impl HttpService for Exchange {
    fn call<'s: 'f, 'f>(&'s self, request: HttpRequest) -> BoxFuture<'f, Result<HttpResponse, HttpError>>
    where
        Self: 'f,
    {
        Box::pin(self.exchange(request))
    }
}

impl Exchange {
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let method = request.method().clone();
        let is_list = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let upload = Duration::from_secs(request.body().content_length() as u64 / UPLOAD_BYTES_PER_S_MIN);
        let (head, body) = self.within(SILENCE_MAX + upload, self.client.execute(request)).await?.into_parts();
        let (mut parts, mut body) = (body.bytes_stream(), Vec::new());
        while let Some(part) = self.within(SILENCE_MAX, parts.try_next()).await? {
            body.extend_from_slice(&part);
        }
        if !head.status.is_success() {
            let refusal = Refusal::new(method, head.status, &String::from_utf8_lossy(&body));
            if !refusal.is_for_library() {
                return Err(HttpError::new(HttpErrorKind::Unknown, refusal));
            }
        } else if is_list {
            let list = without_foreign_names(&String::from_utf8_lossy(&body), "Contents", "Key");
            body = without_foreign_names(&list, "CommonPrefixes", "Prefix").into_bytes();
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    async fn within<T>(
        &self,
        most: Duration,
        step: impl Future<Output = Result<T, HttpError>>,
    ) -> Result<T, HttpError> {
        if !self.has_timeouts {
            return step.await;
        }
        tokio::time::timeout(most, step).await.unwrap_or_else(|_| {
            let why = format!("no answer for {} s", most.as_secs());
            Err(HttpError::new(HttpErrorKind::Timeout, io::Error::other(why)))
        })
    }
}

/// The text in the first XML element with this tag.
fn element<'a>(xml: &'a str, tag: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{tag}>"))?.1.split_once(&format!("</{tag}>"))?.0)
}

/// Removes each element `entry` from a list if the library would refuse its `name`. No file of a backup has such a name.
fn without_foreign_names(list: &str, entry: &str, name: &str) -> String {
    let (open, close) = (format!("<{entry}>"), format!("</{entry}>"));
    let kept = list.split_inclusive(&close).map(|part| match part.split_once(&open) {
        Some((before, entry)) if element(entry, name).is_some_and(is_foreign) => before,
        _ => part,
    });
    kept.collect()
}

/// Whether a name has an empty part or a control character, also one that is written as `&#13;` or `&#xD;`.
fn is_foreign(name: &str) -> bool {
    let character = |reference: &str| {
        let number = reference.split_once(';')?.0;
        char::from_u32(
            number.strip_prefix('x').map_or_else(|| number.parse(), |hex| u32::from_str_radix(hex, 16)).ok()?,
        )
    };
    Path::parse(name).is_err() || name.split("&#").skip(1).filter_map(character).any(|c| c.is_ascii_control())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    #[derive(Debug)]
    struct Silent;

    impl HttpService for Silent {
        fn call<'s: 'f, 'f>(&'s self, _: HttpRequest) -> BoxFuture<'f, Result<HttpResponse, HttpError>>
        where
            Self: 'f,
        {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_follows_the_size_of_the_file() {
        let exchange = Exchange { client: HttpClient::new(Silent), has_timeouts: true };
        for (bytes, seconds) in [(100, 30), (6_000_000, 130)] {
            let began = Instant::now();
            let error = exchange.exchange(HttpRequest::new(vec![0_u8; bytes].into())).await.unwrap_err();
            assert_eq!((error.kind(), began.elapsed().as_secs()), (HttpErrorKind::Timeout, seconds));
        }
    }

    #[test]
    fn only_foreign_names_are_taken_out_of_a_list() {
        let list = |names: &[&str]| {
            let entries: Vec<_> = names.iter().map(|name| format!("<Contents><Key>{name}</Key></Contents>")).collect();
            format!("<List><Prefix>p</Prefix>{}<Next>n</Next></List>", entries.concat())
        };
        let all = list(&["p/Icon\r", "p/a", "p/Icon&#13;", "p/Icon&#xD;", "p//b", "p/it&#39;s", "p/../c"]);
        assert_eq!(without_foreign_names(&all, "Contents", "Key"), list(&["p/a", "p/it&#39;s"]));
    }
}
