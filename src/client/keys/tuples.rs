//! Keys from parts. `docs/use/ranges.md` describes their form, which all libraries share and which never changes.

use crate::Error;
use meridian_base::{error, key::printable};

const END: char = '#';
/// The next character. Parts have it only in an escaped form.
const AFTER_END: char = '$';
const SIGN: u64 = 1 << 63;

/// Makes a text key from a tuple of up to eight texts, `i64` and `f64`. Keys sort as their parts do, and a key of the first
/// parts is a prefix.
///
/// ```
/// use meridian::client::keys::{key, parts};
///
/// let made = key(("city", "New York", -42))?;
/// assert_eq!(made, "city#New%20York#Y57#");
/// let (_, city, score): (String, String, i64) = parts(made)?;
/// assert_eq!((city.as_str(), score), ("New York", -42));
/// # Ok::<(), meridian::client::Error>(())
/// ```
///
/// # Errors
/// `INVALID_FIELD` for NaN.
pub fn key(parts: impl ToParts) -> Result<String, Error> {
    parts.encode().ok_or_else(|| error::Error::field("key", "NaN has no order, so it cannot be a part of a key").into())
}

/// A bound above all keys that begin with these parts, and below all higher ones. No key from parts is equal to it.
///
/// ```
/// use meridian::client::keys::{end_of, key};
///
/// let from_6_through_8 = key(("score", 6))?..end_of(("score", 8))?;
/// assert!(from_6_through_8.contains(&key(("score", 8, "Ann"))?));
/// assert!(!from_6_through_8.contains(&key(("score", 9))?));
/// # Ok::<(), meridian::client::Error>(())
/// ```
///
/// # Errors
/// As [`key`].
pub fn end_of(parts: impl ToParts) -> Result<String, Error> {
    let mut bound = key(parts)?;
    bound.pop();
    bound.push(AFTER_END);
    Ok(bound)
}

/// The inverse of [`key`].
///
/// # Errors
/// `INVALID_FIELD` unless [`key`] makes exactly this key from parts of these types.
pub fn parts<T: FromParts>(key: impl AsRef<[u8]>) -> Result<T, Error> {
    let key = key.as_ref();
    let found = std::str::from_utf8(key).ok().and_then(|text| T::decode(&mut text.split(END)));
    let exact = found.filter(|parts| parts.encode().is_some_and(|again| again.as_bytes() == key));
    exact.ok_or_else(|| error::Error::field("key", format!("{} has other parts", printable(key))).into())
}

/// A part of a key, or a tuple of parts.
pub trait ToParts {
    #[doc(hidden)]
    fn encode(&self) -> Option<String>;
}

/// `String`, `i64`, `f64`, or a tuple of these.
pub trait FromParts: ToParts + Sized {
    /// May accept a wrong form, because [`parts`] encodes the result again.
    #[doc(hidden)]
    fn decode(forms: &mut std::str::Split<'_, char>) -> Option<Self>;
}

impl<T: ToParts + ?Sized> ToParts for &T {
    fn encode(&self) -> Option<String> {
        T::encode(self)
    }
}

impl ToParts for str {
    fn encode(&self) -> Option<String> {
        let mut form = String::with_capacity(self.len() + 1);
        for character in self.chars() {
            match character {
                ..='%' => form += &format!("%{:02X}", u32::from(character)),
                _ => form.push(character),
            }
        }
        form.push(END);
        Some(form)
    }
}

impl ToParts for String {
    fn encode(&self) -> Option<String> {
        self.as_str().encode()
    }
}

impl FromParts for String {
    fn decode(forms: &mut std::str::Split<'_, char>) -> Option<Self> {
        let mut pieces = forms.next()?.split('%');
        let mut text = pieces.next()?.to_owned();
        for piece in pieces {
            let (code, rest) = piece.split_at_checked(2)?;
            text.push(u8::from_str_radix(code, 16).ok()?.into());
            text += rest;
        }
        Some(text)
    }
}

/// Replaces each digit by 9 minus that digit.
fn complement(digits: &str) -> Option<String> {
    digits.chars().map(|digit| char::from_digit(9 - digit.to_digit(10)?, 10)).collect()
}

impl ToParts for i64 {
    fn encode(&self) -> Option<String> {
        let digits = self.unsigned_abs().to_string();
        let further = digits.len() as u8 - 1;
        Some(match self {
            0.. => format!("{}{digits}{END}", char::from(b'a' + further)),
            _ => format!("{}{}{END}", char::from(b'Z' - further), complement(&digits)?),
        })
    }
}

impl FromParts for i64 {
    fn decode(forms: &mut std::str::Split<'_, char>) -> Option<Self> {
        let (letter, digits) = forms.next()?.split_at_checked(1)?;
        if letter >= "a" { digits.parse().ok() } else { format!("-{}", complement(digits)?).parse().ok() }
    }
}

impl ToParts for f64 {
    fn encode(&self) -> Option<String> {
        // This also gives -0.0 the form of 0.0.
        let ordered = if *self < 0.0 { !self.to_bits() } else { self.to_bits() | SIGN };
        (!self.is_nan()).then(|| format!("{ordered:016x}{END}"))
    }
}

impl FromParts for f64 {
    fn decode(forms: &mut std::str::Split<'_, char>) -> Option<Self> {
        let ordered = u64::from_str_radix(forms.next()?, 16).ok()?;
        Some(Self::from_bits(if ordered < SIGN { !ordered } else { ordered ^ SIGN }))
    }
}

/// Implements the traits for a tuple of these types, and for all shorter ones.
macro_rules! tuples {
    () => {};
    ($first:ident $($type:ident)*) => {
        impl<$first: ToParts, $($type: ToParts),*> ToParts for ($first, $($type),*) {
            #[allow(non_snake_case, reason = "each part is named after its type")]
            fn encode(&self) -> Option<String> {
                let ($first, $($type),*) = self;
                [$first.encode(), $($type.encode()),*].into_iter().collect()
            }
        }

        impl<$first: FromParts, $($type: FromParts),*> FromParts for ($first, $($type),*) {
            fn decode(forms: &mut std::str::Split<'_, char>) -> Option<Self> {
                Some(($first::decode(forms)?, $($type::decode(forms)?),*))
            }
        }

        tuples!($($type)*);
    };
}

tuples!(A B C D E F G H);
