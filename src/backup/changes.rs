//! Files of changes, which `follow` writes to the folder `changes`. Each has all changes between two moments.
//!
//! The name of a file has both moments, so a list of the folder shows which times can be restored.
//!
//! | bytes of a file | content |
//! |---|---|
//! | 1 | its format: 1 |
//! | any | frames, each after the id of its keyspace in 8 bytes, little-endian; encrypted as a whole, with the name as context |
//! | 64 | the SHA-256 of its name and all bytes before, in hexadecimal |
//!
//! A frame is of kind 2, and has a `Changes` of the API. The changes of a keyspace are in the order of
//! their versions. Each followed keyspace has at least one frame.
//!
//! Readers skip frames whose id they do not look for. Two kinds of ids have their highest bit set, and name no keyspace:
//! [`EPOCHS`], and the `partial_id` of a keyspace that was followed without some of its partitions.

use super::{
    BackupError, Key,
    frame::{Frame, put_frame},
    key::sha256,
};
use bytes::{Buf as _, BufMut as _, Bytes};
use meridian_base::key::Version;
use meridian_proto::v1;
use prost::Message as _;
use std::sync::Arc;

pub(crate) const FOLDER: &str = "changes";
const FORMAT: u8 = 1;
const CHANGES: u8 = 2;
const CHECKSUM_BYTES: usize = 64;
/// The id of a frame with one change, whose key is a checksum of the epochs of all partitions at the end of the file.
pub(crate) const EPOCHS: u64 = u64::MAX;

/// A state of the rows that can be restored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Moment {
    /// When the rows were like this, in milliseconds since 1970. It goes on while nothing is written.
    pub time_ms: u64,
    /// They have exactly the writes with versions up to this.
    pub version: Version,
}

impl Moment {
    /// Whether neither the time nor the version of `other` is later.
    pub(crate) const fn reaches(self, other: Self) -> bool {
        self.time_ms >= other.time_ms && self.version >= other.version
    }

    /// The earliest moment that reaches both.
    pub(crate) fn joined(self, other: Self) -> Self {
        Self { time_ms: self.time_ms.max(other.time_ms), version: self.version.max(other.version) }
    }
}

/// A file with the changes after `from`, up to and with `to`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ChangesFile {
    pub(crate) from: Moment,
    pub(crate) to: Moment,
}

impl ChangesFile {
    pub(crate) fn path(&self) -> String {
        let Self { from, to } = self;
        format!("{FOLDER}/{}-{}_{}-{}.changes", from.time_ms, from.version, to.time_ms, to.version)
    }

    /// `None`: this is another kind of file.
    pub(crate) fn of_path(path: &str) -> Option<Self> {
        let moment = |text: &str| {
            let (time_ms, version) = text.split_once('-')?;
            Some(Moment { time_ms: time_ms.parse().ok()?, version: version.parse().ok()? })
        };
        let (from, to) = path.strip_prefix(FOLDER)?.strip_prefix('/')?.strip_suffix(".changes")?.split_once('_')?;
        Some(Self { from: moment(from)?, to: moment(to)? }).filter(|file| file.path() == path)
    }

    /// The bytes to store for these frames, each with the id of its keyspace.
    pub(crate) fn encode(&self, frames: Vec<(u64, Vec<v1::RowChange>)>, key: Option<&Key>) -> Bytes {
        let (path, mut body) = (self.path(), Vec::new());
        for (keyspace, changes) in frames {
            body.put_u64_le(keyspace);
            put_frame(&mut body, CHANGES, &v1::Changes { changes, ..Default::default() }.encode_to_vec());
        }
        let body = if let Some(key) = key { key.seal(body, path.as_bytes()) } else { body };
        let mut bytes = [&[FORMAT], &*body].concat();
        bytes.extend(checksum(&path, &bytes).bytes());
        bytes.into()
    }

    /// Whether the stored bytes are as they were written, and yet do not open with this key.
    pub(crate) fn has_other_key(&self, bytes: Bytes, key: Option<&Key>) -> bool {
        let (body, stored) = bytes.split_at(bytes.len().saturating_sub(CHECKSUM_BYTES));
        stored == checksum(&self.path(), body).as_bytes()
            && matches!(self.decode(bytes, u64::MAX, key), Err(BackupError::Damaged { .. }))
    }

    /// Checks the stored bytes, and returns the changes of one keyspace. `None`: it was not followed.
    pub(crate) fn decode(
        &self,
        mut bytes: Bytes,
        keyspace: u64,
        key: Option<&Key>,
    ) -> Result<Option<Vec<v1::RowChange>>, BackupError> {
        let path = self.path();
        let damaged = |why: &str| BackupError::damaged(&path, why);
        let stored = bytes.split_off(bytes.len().saturating_sub(CHECKSUM_BYTES));
        if stored != checksum(&path, &bytes) {
            return Err(damaged("its checksum is wrong"));
        }
        if bytes.try_get_u8().ok() != Some(FORMAT) {
            return Err(BackupError::Usage(format!("{path} was written by a newer release: use that release")));
        }
        let body =
            if let Some(key) = key { key.open(bytes.into(), path.as_bytes()).map(Bytes::from) } else { Some(bytes) };
        let mut rest = body.ok_or_else(|| damaged("it cannot be decrypted with the key of the backup before it"))?;
        let mut found: Option<Vec<v1::RowChange>> = None;
        while let Ok(id) = rest.try_get_u64_le() {
            let frame = Frame::take(&mut rest, CHANGES).ok_or_else(|| damaged("a frame cannot be read"))?;
            if id == keyspace {
                let changes = frame.decode::<v1::Changes>().ok_or_else(|| damaged("a frame cannot be read"))?.changes;
                found.get_or_insert_default().extend(changes);
            }
        }
        Ok(found)
    }
}

/// The changes between a backup and a later moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LaterChanges {
    /// The files that have them, the oldest first. They can have others, too.
    pub(crate) files: Arc<[ChangesFile]>,
    /// The version of the backup.
    pub(crate) since: Version,
    /// The version of that moment.
    pub(crate) until: Version,
    /// If the backup lacks partitions of the keyspace: its `partial_id`.
    pub(crate) partial_id: Option<u64>,
}

fn checksum(path: &str, bytes: &[u8]) -> String {
    sha256(&[path.as_bytes(), bytes].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_only_unchanged_and_under_its_own_name() {
        let file = ChangesFile::of_path("changes/10-7_20-9.changes").unwrap();
        let changes = vec![v1::RowChange { key: "a".into(), version: 8, expires: 5, ..Default::default() }];
        for key in [None, Some(Key::parse(&[b'a'; 64]).unwrap())] {
            let key = key.as_ref();
            let bytes = file.encode(vec![(1, changes.clone()), (2, Vec::new())], key);
            let read = [1, 2, 3].map(|keyspace| file.decode(bytes.clone(), keyspace, key).unwrap());
            assert_eq!(read, [Some(changes.clone()), Some(Vec::new()), None]);
            assert!(ChangesFile { from: Moment::default(), ..file }.decode(bytes.clone(), 1, key).is_err());
            for at in 0..bytes.len() {
                let mut changed = bytes.to_vec();
                changed[at] ^= 1;
                assert!(
                    file.decode(changed.into(), 1, key).is_err() && file.decode(bytes.slice(..at), 1, key).is_err()
                );
            }
        }
    }
}
