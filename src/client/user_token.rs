//! Tokens of users: texts that prove who sends a request.
//!
//! A token is `mrd1.ID.SECRET.PIN`, for example `mrd1.5f3a09c2.8b1e….41c0…`.
//!
//! | part | meaning |
//! |---|---|
//! | ID | names the token, and is no secret |
//! | SECRET | 256 random bits. The cluster knows only their SHA-256, so nobody can read tokens from its data |
//! | PIN | the CA of the nodes, by the hash of its public key. This library then needs no file with a certificate. It may be missing |
//!
//! Clients of all languages send the whole token in the header `authorization: Bearer TOKEN`. Nodes ignore PIN, and
//! whatever later releases add behind it.
//!
//! Invariant: no secret is printed with `{:?}`, and none is sent over a plain connection to another machine.

mod callback;

pub use callback::TokenCallback;

use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use meridian_base::error::Error;
use meridian_tls::{Pin, text};
use sha2::{Digest as _, Sha256};
use std::{fmt, net::IpAddr, path::PathBuf};

/// The first part of each token. It tells people and programs that find one what it is.
const MARK: &str = "mrd1";
/// How a header with a token begins. The letter case of the first word does not matter.
const BEARER: &str = "Bearer ";

/// The id and the secret of a token. `None`: this is not a token.
pub fn parts_of(token: &str) -> Option<(&str, &str)> {
    let mut parts = token.split('.');
    let (mark, id, secret) = (parts.next()?, parts.next()?, parts.next()?);
    let is_word = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric());
    (mark == MARK && is_word(id) && is_word(secret)).then_some((id, secret))
}

/// A request has a token that is none, for example because its end was not copied. It must not count as a request without
/// a token: in an open cluster it would be answered, and fail only when the cluster is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Damaged;

/// The id and the secret of the token in the headers of a request. `None`: there is none. Headers `authorization` of other
/// schemes, such as `Basic`, are for proxies. `Bearer` alone is what a program sends whose variable for the token is empty.
pub fn of_headers(headers: &HeaderMap) -> Result<Option<(&str, &str)>, Damaged> {
    for header in headers.get_all(AUTHORIZATION) {
        let header = header.as_bytes().trim_ascii();
        let (scheme, token) = header.split_at_checked(BEARER.len()).unwrap_or((header, b""));
        if scheme.trim_ascii().eq_ignore_ascii_case(BEARER.trim().as_bytes()) {
            let token = token.trim_ascii();
            let parts = str::from_utf8(token).ok().and_then(parts_of);
            return if token.is_empty() { Ok(None) } else { parts.map(Some).ok_or(Damaged) };
        }
        if header.starts_with(MARK.as_bytes()) {
            return Err(Damaged);
        }
    }
    Ok(None)
}

/// What the cluster knows of a secret.
pub fn hash_of(secret: &str) -> [u8; 32] {
    Sha256::digest(secret).into()
}

/// Where a client has its token from.
#[derive(Clone)]
pub enum TokenSource {
    /// From the program.
    Text(String),
    /// From a file. It is read again for each new connection, so that a token can be replaced while the program runs.
    File(PathBuf),
    /// From a function of the program.
    Callback(TokenCallback),
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("Text"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
            Self::Callback(_) => f.write_str("Callback"),
        }
    }
}

/// A token, ready for use.
pub struct Token {
    /// The header `authorization` of requests.
    pub header: HeaderValue,
    /// The CA of the nodes, if the token names it.
    pub pin: Option<Pin>,
}

impl TokenSource {
    /// As [`Self::read`], after a new call of a callback.
    pub(crate) async fn read_again(&self) -> Result<Token, Error> {
        if let Self::Callback(callback) = self {
            callback.call().await?;
        }
        self.read()
    }

    /// Reads the token. That of a callback is its last answer.
    ///
    /// # Errors
    /// `INVALID_FIELD` if the file cannot be read, or if there is no token in it.
    pub fn read(&self) -> Result<Token, Error> {
        let (text, origin) = match self {
            Self::Text(text) => (text.clone(), "the text".to_owned()),
            Self::Callback(callback) => (callback.last_token(), "the answer of the token callback".to_owned()),
            Self::File(path) => {
                let wrong = |error| Error::field("token", format!("the token file {}: {error}", path.display()));
                let text = text::read(path).map_err(wrong)?;
                (String::from_utf8_lossy(&text).into_owned(), path.display().to_string())
            }
        };
        let token = text.trim();
        if token.is_empty() {
            return Err(Error::field(
                "token",
                format!("there is no token in {origin}: `meridian user token NAME` makes a new token"),
            ));
        }
        let header = parts_of(token).and_then(|_| HeaderValue::try_from(format!("{BEARER}{token}")).ok());
        let mut header = header.ok_or_else(|| {
            Error::field("token", format!("{origin} is not a token: it must have the form {MARK}.ID.SECRET.PIN"))
        })?;
        header.set_sensitive(true);
        let damaged =
            || Error::field("token", format!("{origin} has a token whose last part is damaged: copy it again"));
        let pin = token.split('.').nth(3).map(|pin| Pin::parse(pin).ok_or_else(damaged)).transpose()?;
        Ok(Token { header, pin })
    }
}

/// Checks that a token may be sent to `address`, `host:port`, on a plain connection.
///
/// # Errors
/// `INVALID_FIELD` unless the address is on this machine.
pub fn check_plain(address: &str) -> Result<(), Error> {
    let host = address.rsplit_once(':').map_or(address, |(host, _port)| host).trim_matches(['[', ']']);
    if host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
        return Ok(());
    }
    let message = format!(
        "the token is not sent to {address} on a plain connection, where others could read it: name the CA certificate \
         of the nodes, or use a token that names it, so that the connection is encrypted"
    );
    Err(Error::field("token", message))
}

/// A new token.
pub struct NewToken {
    /// The whole token, for its user.
    pub text: String,
    /// Its id.
    pub id: String,
    /// What the cluster learns of its secret.
    pub sha256: [u8; 32],
}

impl NewToken {
    /// Makes a token with 256 random bits, for a cluster whose nodes have certificates of this CA.
    pub fn random(pin: Option<Pin>) -> Self {
        let id = format!("{:08x}", meridian_env::random_u64() as u32);
        let secret: String = (0..4).map(|_| format!("{:016x}", meridian_env::random_u64())).collect();
        let pin = pin.map(|pin| format!(".{pin}")).unwrap_or_default();
        Self { text: format!("{MARK}.{id}.{secret}{pin}"), sha256: hash_of(&secret), id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_token_is_read_as_it_was_made() {
        let ca = "41c0".repeat(16);
        let token = NewToken::random(Pin::parse(&ca));
        let (id, secret) = parts_of(&token.text).unwrap();
        assert_eq!((id, hash_of(secret), secret.len()), (token.id.as_str(), token.sha256, 64));
        let read = |text: &str| TokenSource::Text(text.to_owned()).read();
        let Token { header, pin } = read(&format!(" {}\n", token.text)).unwrap();
        assert_eq!(pin.map(|pin| pin.to_string()), Some(ca));
        assert!(read(&format!("{}.later", token.text)).unwrap().pin == pin);
        assert!(read(&token.text[..token.text.len() - 1]).is_err_and(|error| error.message.contains("damaged")));
        assert!(read(&NewToken::random(None).text).unwrap().pin.is_none());
        let headers = |values: &[&str]| -> HeaderMap {
            values.iter().map(|value| (AUTHORIZATION, HeaderValue::from_bytes(value.as_bytes()).unwrap())).collect()
        };
        let sent = header.to_str().unwrap();
        for sent in [&[sent][..], &[&sent.replacen('B', "b", 1)], &["Basic bWU6eA==", sent]] {
            assert_eq!(of_headers(&headers(sent)), Ok(Some((id, secret))));
        }
        for none in [&[][..], &["Basic bWU6eA=="], &[""], &["Bearer"], &["bearer  "]] {
            assert_eq!(of_headers(&headers(none)), Ok(None), "{none:?}");
        }
        for damaged in ["Bearer mrd1", "Bearer nobody", "mrd1", "Bearer mrd1.a", "Bearer grün", &token.text] {
            assert_eq!(of_headers(&headers(&[damaged])), Err(Damaged), "{damaged}");
        }
        assert!(!format!("{header:?} {:?}", TokenSource::Text(token.text.clone())).contains(secret));
        for wrong in ["", "mrd1", "mrd1.a", "mrd1..b", "mrd1.a.", "mrd2.a.b", "Basic bWU6eA==", "mrd1.a b.c"] {
            assert_eq!(parts_of(wrong), None, "{wrong}");
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_token_in_a_file_is_read_for_each_connection() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let source = TokenSource::File(file.path().to_owned());
        assert!(source.read().is_err_and(|error| error.message.contains("there is no token in")));
        fs::write(file.path(), "mrd1.a\n").unwrap();
        assert!(source.read().is_err_and(|error| error.message.contains("is not a token")));
        for token in ["mrd1.a.b", "mrd1.c.d"] {
            fs::write(file.path(), format!("{token}\n")).unwrap();
            assert_eq!(source.read().unwrap().header, format!("Bearer {token}"));
        }
        // As PowerShell writes it.
        let text = "\u{feff}mrd1.e.f\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
        fs::write(file.path(), text).unwrap();
        assert_eq!(source.read().unwrap().header, "Bearer mrd1.e.f");
    }

    #[test]
    fn tokens_go_plainly_to_this_machine_only() {
        for here in ["localhost:1", "127.0.0.1:1", "127.8.0.1:1", "[::1]:1"] {
            assert_eq!(check_plain(here), Ok(()), "{here}");
        }
        for there in ["n1:1", "10.0.0.1:1", "[::]:1", "0.0.0.0:1", "localhost.example:1"] {
            assert!(check_plain(there).is_err(), "{there}");
        }
    }
}
