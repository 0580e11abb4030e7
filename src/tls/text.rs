//! Turns the bytes of a text file into UTF-8. Every file that people write passes through here: keys, tokens, settings,
//! scripts and tables.
//!
//! PowerShell writes text in UTF-16 with `>`, and Notepad may put a byte-order mark before UTF-8.

use encoding_rs::Encoding;
use encoding_rs_io::DecodeReaderBytesBuilder;
use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

/// Largest file with settings or secrets. All public CAs together take about 250 KiB.
const BYTES_MAX: u64 = 16 << 20;

/// The text in UTF-8, without its byte-order mark. The mark names the encoding; if there is none, `encoding` does.
///
/// Without `encoding`, all but UTF-16 passes unchanged, so the caller can find bytes that are not UTF-8. A conversion
/// replaces each damaged character with U+FFFD.
pub fn decoded(bytes: impl Read, encoding: Option<&'static Encoding>) -> impl Read {
    DecodeReaderBytesBuilder::new()
        .encoding(encoding)
        .bom_override(true)
        .utf8_passthru(encoding.is_none())
        .strip_bom(true)
        .build(bytes)
}

/// Reads a file with settings or secrets, as [`decoded`] does.
///
/// # Errors
/// When the file cannot be read, or is too large.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    decoded(File::open(path)?, None).take(BYTES_MAX + 1).read_to_end(&mut text)?;

    // A wrong path must not fill the memory.
    if text.len() as u64 > BYTES_MAX {
        let message = format!(
            "the file has more than {} MiB, too much for settings, a certificate, key or token",
            BYTES_MAX >> 20
        );
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text_of(file: &[u8], encoding: Option<&'static Encoding>) -> Vec<u8> {
        let mut text = Vec::new();
        decoded(file, encoding).read_to_end(&mut text).unwrap();
        text
    }

    #[test]
    fn a_mark_names_the_encoding_and_is_no_text() {
        for text in ["grüße 🔧\r\n", ""] {
            let marked = format!("\u{feff}{text}");
            let utf16 = |to_bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(to_bytes).collect::<Vec<u8>>();
            assert_eq!(text_of(text.as_bytes(), None), text.as_bytes());
            for file in [marked.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(text_of(&file, None), text.as_bytes());
                assert_eq!(text_of(&file, Some(encoding_rs::WINDOWS_1252)), text.as_bytes());
            }
        }
    }

    #[test]
    fn bytes_without_a_mark_change_only_on_request() {
        for other in [b"\x30\x82\x01".as_slice(), b"\xFF", b"a", b"a\0b\0"] {
            assert_eq!(text_of(other, None), other, "its reader says that it is no text");
        }
        assert_eq!(text_of(b"gr\xFCn \x80", Some(encoding_rs::WINDOWS_1252)), "grün €".as_bytes());
    }
}
