//! The places in which etcd's clients send their token.
//!
//! Invariant: no form that etcd accepts is ignored. An open cluster would take the call as anonymous, and give it another store.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use http::{
    HeaderMap, HeaderName, HeaderValue,
    header::{AUTHORIZATION, COOKIE, SEC_WEBSOCKET_PROTOCOL},
};

const TOKEN: HeaderName = HeaderName::from_static("token");
/// The subprotocol of a WebSocket that carries a token.
pub(super) const BEARER: &str = "Bearer";

/// The token of a call. One that is no text is returned as empty, and is refused later.
pub(super) fn token(headers: &HeaderMap) -> Option<&str> {
    // Clients that got no token send an empty one.
    let is_token =
        |value: &&HeaderValue| !matches!(value.as_bytes().trim_ascii(), b"" | b"Bearer") && user_in(value).is_none();
    let mut values = headers.get_all(TOKEN).into_iter().chain(headers.get_all(AUTHORIZATION));
    let token = values.find(is_token)?.to_str().unwrap_or_default();
    Some(token.strip_prefix("Bearer ").unwrap_or(token))
}

/// The user of HTTP's basic authentication. etcd knows no such login, so it is meant for a proxy.
pub(super) fn basic_user(headers: &HeaderMap) -> Option<String> {
    headers.get_all(AUTHORIZATION).into_iter().find_map(user_in)
}

fn user_in(value: &HeaderValue) -> Option<String> {
    let (_, encoded) =
        value.as_bytes().split_at_checked(6).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"basic "))?;
    let login = BASE64_STANDARD.decode(encoded.trim_ascii()).ok()?;
    Some(String::from_utf8_lossy(login.split(|byte| *byte == b':').next()?).into_owned())
}

/// In the JSON API, a header with the prefix `Grpc-Metadata-` stands for the one without it.
pub(super) fn add_metadata(headers: &mut HeaderMap) {
    for name in [TOKEN, AUTHORIZATION, HeaderName::from_static("hasleader")] {
        let is_meant = |sent: &HeaderName| sent.as_str().strip_prefix("grpc-metadata-") == Some(name.as_str());
        let values: Vec<_> =
            headers.iter().filter(|(sent, _)| is_meant(sent)).map(|(_, value)| value.clone()).collect();
        for value in values {
            headers.append(&name, value);
        }
    }
}

/// A WebSocket can also have its token in a cookie, or in the list of subprotocols: `Bearer, TOKEN`. Returns whether it asks for
/// that subprotocol.
pub(super) fn add_of_websocket(headers: &mut HeaderMap) -> bool {
    let items = |name: HeaderName, separator: u8| {
        let values = headers.get_all(name).into_iter();
        values.flat_map(move |value| value.as_bytes().split(move |byte| *byte == separator)).map(<[u8]>::trim_ascii)
    };
    let cookie = items(COOKIE, b';').find_map(|cookie| cookie.strip_prefix(b"token="));
    let cookie =
        cookie.map(|value| value.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(value));
    let mut protocols = items(SEC_WEBSOCKET_PROTOCOL, b',');
    let is_bearer = protocols.any(|protocol| protocol == BEARER.as_bytes());

    let tokens = [cookie, protocols.next()].map(|token| HeaderValue::from_bytes(token?).ok());
    for token in tokens.into_iter().flatten() {
        headers.append(AUTHORIZATION, token);
    }
    is_bearer
}
