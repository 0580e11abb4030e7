//! Files of rows: a chain of frames of kind 1, each with one page of a scan: a `ScanReply` of the API with `packed_rows`,
//! `covered` and `listed`.
//!
//! The file is encrypted as a whole. The manifest has the SHA-256 of the stored bytes.

use super::{
    BackupError, Key,
    frame::{Frame, put_frame},
    key::sha256,
    manifest::{Binary, DataFile},
};
use bytes::Bytes;
use meridian_base::key::{Span, Tokens};
use meridian_client::query;
use meridian_proto::{rows, v1};
use prost::Message as _;

const PAGE: u8 = 1;
const CONTEXT: &[u8] = b"rows";

/// A page of a layer. It begins where the page before ends.
#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) rows: Vec<v1::Row>,
    /// The parts of which the page has all keys.
    pub(crate) listed: Vec<(Span, Tokens)>,
    /// The first key behind it. `None` for the last page.
    pub(crate) end: Option<Bytes>,
}

fn span_of(covered: Option<&v1::Covered>) -> Span {
    covered.and_then(|covered| covered.range.as_ref()).map_or_else(Span::all, query::span_of_range)
}

/// Collects pages for one file.
#[derive(Debug, Default)]
pub(crate) struct FileWriter {
    bytes: Vec<u8>,
    /// The size of its pages before they were compressed.
    pub(crate) page_bytes: usize,
    rows: u64,
    end: Option<Bytes>,
}

impl FileWriter {
    /// Adds a page. Returns the number of its rows.
    pub(crate) fn push(&mut self, page: v1::ScanReply) -> Result<usize, BackupError> {
        let v1::ScanReply { packed_rows, covered, listed, .. } = page;
        let rows = rows::unpack(&packed_rows).map_err(|error| BackupError::damaged("an answer", error))?.len();
        self.end = span_of(covered.as_ref()).end;
        let page = v1::ScanReply { packed_rows, covered, listed, ..Default::default() }.encode_to_vec();
        put_frame(&mut self.bytes, PAGE, &page);
        self.page_bytes += page.len();
        self.rows += rows as u64;
        Ok(rows)
    }

    /// The entry for the manifest of this backup, and the bytes to store.
    pub(crate) fn finish(self, backup: &str, key: Option<&Key>) -> (DataFile, Bytes) {
        let bytes = if let Some(key) = key { key.seal(self.bytes, CONTEXT) } else { self.bytes };
        let (backup, sha256, end) = (backup.to_owned(), sha256(&bytes), self.end.map(Binary));
        (DataFile { backup, sha256, bytes: bytes.len() as u64, rows: self.rows, end }, bytes.into())
    }
}

/// Returns the pages of a file one after the other.
#[derive(Debug, Default)]
pub(crate) struct FileReader {
    path: String,
    rest: Bytes,
    rows_left: u64,
}

impl FileReader {
    /// Checks and decrypts the stored bytes of a file.
    pub(crate) fn new(file: &DataFile, bytes: Bytes, key: Option<&Key>) -> Result<Self, BackupError> {
        let path = file.path();
        if bytes.len() as u64 != file.bytes {
            return Err(BackupError::damaged(&path, format!("it has {} bytes instead of {}", bytes.len(), file.bytes)));
        }
        if sha256(&bytes) != file.sha256 {
            return Err(BackupError::damaged(&path, "its checksum is wrong"));
        }
        let rest = if let Some(key) = key { key.open(bytes.into(), CONTEXT).map(Bytes::from) } else { Some(bytes) };
        let rest = rest.ok_or_else(|| BackupError::damaged(&path, "it cannot be decrypted"))?;
        Ok(Self { path, rest, rows_left: file.rows })
    }

    pub(crate) fn next_page(&mut self) -> Result<Option<Page>, BackupError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let page = self.read_frame().ok_or_else(|| BackupError::damaged(&self.path, "a frame cannot be read"))?;
        let left =
            self.rows_left.checked_sub(page.rows.len() as u64).filter(|left| *left == 0 || !self.rest.is_empty());
        self.rows_left =
            left.ok_or_else(|| BackupError::damaged(&self.path, "the manifest has another number of rows"))?;
        Ok(Some(page))
    }

    fn read_frame(&mut self) -> Option<Page> {
        let page: v1::ScanReply = Frame::take(&mut self.rest, PAGE)?.decode()?;
        let listed = page.listed.iter().map(|part| (span_of(Some(part)), query::tokens_of_pb(part.tokens.as_ref())));
        Some(Page {
            rows: rows::unpack(&page.packed_rows).ok()?,
            listed: listed.collect(),
            end: span_of(page.covered.as_ref()).end,
        })
    }
}
