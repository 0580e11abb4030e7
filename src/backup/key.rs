//! Encrypts the files of backups with AES-256-GCM, and computes their checksums.
//!
//! An encrypted file is the ciphertext, its tag of 16 bytes, and the random nonce of 12 bytes.

use super::BackupError;
use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest::{SHA256, digest},
    rand::{SystemRandom, generate},
};
use meridian_base::key::hex;
use std::{path::Path, sync::Arc};

/// The secret with which backups are encrypted.
#[derive(Clone, Debug)]
pub struct Key {
    cipher: Arc<LessSafeKey>,
    /// Tells a wrong key from a damaged file. It is no secret.
    pub(crate) id: String,
}

impl Key {
    /// Reads a file with 64 hexadecimal digits. A password would be too easy to guess.
    ///
    /// # Errors
    /// When the file cannot be read, or has anything else.
    pub fn read(path: &Path) -> Result<Self, BackupError> {
        let wrong = |why: String| BackupError::Usage(format!("the key in {} cannot be read: {why}", path.display()));
        let text = meridian_tls::text::read(path).map_err(|error| wrong(error.to_string()))?;
        Self::parse(&text)
            .ok_or_else(|| wrong("it must be 64 hexadecimal digits, as `openssl rand -hex 32` prints them".to_owned()))
    }

    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
        let bytes = text.trim_ascii().chunks(2).map(|pair| Some(digit(&pair[0])? << 4 | digit(pair.get(1)?)?));
        let secret: Vec<u8> = bytes.collect::<Option<_>>()?;
        let cipher = Arc::new(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &secret).ok()?));
        Some(Self { cipher, id: sha256(&[b"meridian backup key", &*secret].concat())[..16].to_owned() })
    }

    /// Encrypts bytes. They can be opened only with the same `context`.
    pub(crate) fn seal(&self, mut bytes: Vec<u8>, context: &[u8]) -> Vec<u8> {
        let nonce: [u8; NONCE_LEN] = generate(&SystemRandom::new()).expect("the system has random numbers").expose();
        let sealed =
            self.cipher.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(context), &mut bytes);
        sealed.expect("files are far below 64 GiB");
        bytes.extend_from_slice(&nonce);
        bytes
    }

    /// `None`: the bytes or their context were changed.
    pub(crate) fn open(&self, mut bytes: Vec<u8>, context: &[u8]) -> Option<Vec<u8>> {
        let (sealed, nonce) = bytes.split_last_chunk_mut::<NONCE_LEN>()?;
        let length =
            self.cipher.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(context), sealed).ok()?.len();
        bytes.truncate(length);
        Some(bytes)
    }
}

/// SHA-256, in hexadecimal.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}
