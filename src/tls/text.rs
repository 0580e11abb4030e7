//! Files with certificates, keys and tokens, as people save them.
//!
//! All these files are ASCII text. PowerShell writes such text in UTF-16 with `>`, and Notepad puts a byte-order mark before
//! it. Both are read as if the file was plain.

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
};

/// Largest file. All public CAs together take about 250 KiB.
const BYTES_MAX: u64 = 16 << 20;

/// Reads a file.
///
/// # Errors
/// When the file cannot be read, is too large, or is damaged UTF-16.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        let message = format!("the file has more than {} MiB, so it is no certificate, key or token", BYTES_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    plain(bytes)
}

/// The text of a file in UTF-8, without a byte-order mark. A file that is not text stays as it is.
fn plain(mut bytes: Vec<u8>) -> io::Result<Vec<u8>> {
    let (text, to_unit): (_, fn([u8; 2]) -> u16) = match bytes.as_slice() {
        [0xEF, 0xBB, 0xBF, ..] => return Ok(bytes.split_off(3)),
        [0xFF, 0xFE, text @ ..] => (text, u16::from_le_bytes),
        [0xFE, 0xFF, text @ ..] => (text, u16::from_be_bytes),
        // An ASCII character without a byte-order mark before it.
        text @ [1..=127, 0, ..] => (text, u16::from_le_bytes),
        text @ [0, 1..=127, ..] => (text, u16::from_be_bytes),
        _ => return Ok(bytes),
    };
    let units = text.chunks(2).map(|unit| unit.try_into().map(to_unit)).collect::<Result<Vec<u16>, _>>();
    let text = units.ok().and_then(|units| String::from_utf16(&units).ok());
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file is damaged UTF-16: save it as UTF-8");
    text.map(String::into_bytes).ok_or_else(damaged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_windows_are_read_as_plain_ones() {
        let text = "mrd1.5f3a.8b1e\r\n";
        let utf16 = |to_bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(to_bytes).collect::<Vec<u8>>();
        let (little, big) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
        for file in [
            text.as_bytes().to_vec(),
            [b"\xEF\xBB\xBF", text.as_bytes()].concat(),
            [b"\xFF\xFE", little.as_slice()].concat(),
            [b"\xFE\xFF", big.as_slice()].concat(),
            little.clone(),
            big,
        ] {
            assert_eq!(plain(file).unwrap(), text.as_bytes());
        }
        assert!(plain(little[..5].to_vec()).unwrap_err().to_string().contains("UTF-16"));
        for other in [b"".as_slice(), b"\x30\x82\x01", b"\xFF", b"a"] {
            assert_eq!(plain(other.to_vec()).unwrap(), other, "it is no text, and its reader says so");
        }
    }
}
