//! Keys and values as text for people, whatever bytes they have.
//!
//! The page shows this text as it is, and never as HTML. Characters that cannot be seen, or that change the order of
//! others, are replaced by ones that can be seen.

pub(super) use meridian_base::key::hex;

use meridian_base::key::{KeyKind, integer_of_key};
use serde_json::{Value, json};

/// Most bytes of a key that are shown. The whole key is sent too, in hexadecimal.
const KEY_SHOWN_MAX: usize = 256;

/// Reads what [`hex`] wrote.
pub(super) fn unhex(text: &str) -> Option<Vec<u8>> {
    let digits: Vec<u8> = text.chars().map(|c| c.to_digit(16).map(|digit| digit as u8)).collect::<Option<_>>()?;
    digits.len().is_multiple_of(2).then(|| digits.as_chunks().0.iter().map(|[high, low]| high << 4 | low).collect())
}

/// A key, for the page: `id` names it in later calls.
pub(super) fn key(kind: KeyKind, key: &[u8]) -> Value {
    let mut shown = match (kind, integer_of_key(key)) {
        (KeyKind::Integer { .. }, Some(number)) => json!({ "text": number.to_string(), "form": "number" }),
        _ => bytes(key, KEY_SHOWN_MAX),
    };
    shown["id"] = hex(key).into();
    shown
}

/// The first `most` bytes as text, or in hexadecimal if they are no text.
pub(super) fn bytes(all: &[u8], most: usize) -> Value {
    let begin = &all[..all.len().min(most)];
    // The limit may lie within a character.
    let text = match std::str::from_utf8(begin) {
        Ok(text) => Some(text),
        Err(error) if begin.len() < all.len() && error.error_len().is_none() => {
            std::str::from_utf8(&begin[..error.valid_up_to()]).ok()
        }
        Err(_) => None,
    };
    let (form, text) = text.map_or_else(|| ("hex", hex(begin)), |text| ("text", visible(text)));
    json!({ "text": text, "form": form, "bytes": all.len(), "is_cut": begin.len() < all.len() })
}

/// All bytes as they are if they are text, and else in hexadecimal: what the page copies.
pub(super) fn exact(all: &[u8]) -> String {
    std::str::from_utf8(all).map_or_else(|_| hex(all), str::to_owned)
}

/// Replaces the characters that nobody can see, or that make others appear in another order.
fn visible(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            // It joins emoji, and letters of some scripts.
            '\u{200d}' if out.ends_with(|last: char| !last.is_ascii()) => out.push(c),
            '\n' | '\t' => out.push(c),
            // Unicode has a picture for each of these, such as ␀.
            '\0'..='\x1f' => out.extend(char::from_u32(0x2400 + u32::from(c))),
            '\x7f' => out.push('␡'),
            '\u{80}'..='\u{9f}'
            | '\u{ad}'
            | '\u{61c}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{feff}' => out.extend(c.escape_unicode()),
            _ => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_shown_as_text_if_they_are_text() {
        let shown = |all: &[u8], most| {
            let shown = bytes(all, most);
            (
                shown["form"].as_str().unwrap().to_owned(),
                shown["text"].as_str().unwrap().to_owned(),
                shown["is_cut"] == true,
            )
        };
        assert_eq!(shown(b"<b>anna</b>", 99), ("text".into(), "<b>anna</b>".into(), false));
        assert_eq!(shown("aé".as_bytes(), 2), ("text".into(), "a".into(), true), "the limit is within a character");
        assert_eq!(shown(b"\xff\0", 99), ("hex".into(), "ff00".into(), false));
        assert_eq!(shown("a\0\u{202e}b\u{200b}".as_bytes(), 99).1, "a␀\\u{202e}b\\u{200b}");
    }

    #[test]
    fn keys_come_back_from_their_ids() {
        for key in [&b""[..], b"\0\xff", b"user/anna"] {
            assert_eq!(unhex(&hex(key)).as_deref(), Some(key));
        }
        assert_eq!((unhex("1"), unhex("xx"), unhex("é")), (None, None, None));
        let number = key(KeyKind::Integer { max: 99 }, &7_u64.to_be_bytes());
        assert_eq!((&number["text"], &number["id"]), (&json!("7"), &json!("0000000000000007")));
    }
}
