//! The encoding of a file of rows.
//!
//! Invariant: a file has one encoding, which its byte-order mark or the user names. Text that does not fit it is refused,
//! because any repair would store a row under a key that the file does not have.

use encoding_rs::{Encoding, UTF_8};
use memchr::{memchr, memmem};

/// How the bytes of a file become text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileEncoding {
    encoding: &'static Encoding,
    has_mark: bool,
}

impl FileEncoding {
    /// The encoding of a file that begins with `head`. `named` is the one that the user has given.
    #[must_use]
    pub fn of(head: &[u8], named: Option<&'static Encoding>) -> Self {
        let marked = Encoding::for_bom(head).map(|(encoding, _)| encoding);
        Self { encoding: marked.or(named).unwrap_or(UTF_8), has_mark: marked.is_some() }
    }

    /// Whether the file begins with a byte-order mark.
    #[must_use]
    pub const fn has_mark(self) -> bool {
        self.has_mark
    }

    /// The encoding to convert from. UTF-8 is not converted, so that its wrong bytes stay visible.
    #[must_use]
    pub fn converted_from(self) -> Option<&'static Encoding> {
        Some(self.encoding).filter(|encoding| *encoding != UTF_8)
    }

    /// Checks some whole characters of the decoded text.
    ///
    /// # Errors
    /// The cause, and what to do.
    pub fn check(self, text: &[u8]) -> Result<(), String> {
        // UTF-16 and UTF-32 of ASCII letters are valid UTF-8 with zeros between the letters. No dump has a zero byte.
        if memchr(0, text).is_some() {
            let advice = "save the file as UTF-8, or name its encoding, such as --encoding utf-16le";
            return Err(format!("has a zero byte, which is not text; {advice}; in TSV, write such a byte as \\x00"));
        }

        let is_damaged = match self.converted_from() {
            None => str::from_utf8(text).is_err(),
            Some(_) => memmem::find(text, "\u{fffd}".as_bytes()).is_some(),
        };
        if !is_damaged {
            return Ok(());
        }

        let name = self.encoding.name();
        Err(if self.has_mark {
            format!("has a damaged character of {name}; correct it, and save the file as UTF-8")
        } else {
            format!(
                "is not valid {name}; correct it, or name the encoding of the file, such as --encoding windows-1252"
            )
        })
    }
}

/// Parses the value of `--encoding`.
///
/// # Errors
/// When the WHATWG Encoding Standard has no such label.
pub fn parse_label(label: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label_no_replacement(label.as_bytes())
        .ok_or_else(|| "must be an encoding such as windows-1252, iso-8859-2, shift_jis or utf-16le".to_owned())
}
