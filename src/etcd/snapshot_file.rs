//! The database that `etcdctl snapshot save` receives: that of an etcd which was compacted at its current revision.
//!
//! The bucket `key` has each key under its `mod_revision`, and `lease` each lease under its id. The file names no version of etcd's
//! storage, so all releases from 3.4 on accept it.

use super::{
    bolt::{BoltWriter, pages_of_bucket},
    logins::{LoginBuckets, Logins},
    pb,
};
use prost::{
    Message as _,
    encoding::{encode_varint, encoded_len_varint},
};

/// A revision, `_`, and the position within the revision.
const REVISION_KEY_BYTES: usize = 17;
/// Most bytes of the key and the value of a lease.
const LEASE_BYTES_MAX: u64 = 8 + 2 * 11;
/// etcd expects these, too.
const EMPTY_BUCKETS: [&str; 4] = ["alarm", "cluster", "members", "members_removed"];
/// The first bytes of the fields `key` and `value` of a `KeyValue`.
const FIELD_TAGS: [u8; 2] = [0x0A, 0x2A];

/// What must be known before the first byte.
#[derive(Debug, Default)]
pub struct SnapshotOutline {
    revision: i64,
    /// Ids and TTLs.
    leases: Vec<(i64, u64)>,
    logins: LoginBuckets,
    keys: u64,
    bytes: u64,
}

impl SnapshotOutline {
    /// A store without keys. `leases` has the ids and the TTLs. Without `logins`, the restored etcd asks for none.
    #[must_use]
    pub fn new(revision: i64, leases: Vec<(i64, u64)>, logins: Option<Logins>) -> Self {
        Self { revision, leases, logins: logins.map(LoginBuckets::from).unwrap_or_default(), keys: 0, bytes: 0 }
    }

    /// Counts a key, with the arguments of [`SnapshotFile::add_key`].
    pub fn count_key(&mut self, key: &[u8], value: &[u8], numbers: &pb::KeyValue) {
        let field = |bytes: &[u8]| 1 + encoded_len_varint(bytes.len() as u64) + bytes.len();
        self.keys += 1;
        self.bytes += (REVISION_KEY_BYTES + field(key) + field(value) + numbers.encoded_len()) as u64;
    }
}

/// A file that is being written.
#[derive(Debug)]
pub struct SnapshotFile {
    bolt: BoltWriter,
    revision: i64,
    /// The leases that are left, the next one last.
    leases: Vec<(i64, u64)>,
    /// The revision of the last key, and its position within that revision.
    last: (i64, u64),
    section: FileSection,
}

#[derive(Debug)]
enum FileSection {
    Keys,
    Leases,
    End,
}

impl SnapshotFile {
    /// Begins the file.
    #[must_use]
    pub fn new(SnapshotOutline { revision, mut leases, logins, keys, bytes }: SnapshotOutline) -> Self {
        leases.sort_unstable_by_key(|(id, _)| std::cmp::Reverse(id.cast_unsigned()));
        let count = leases.len() as u64;
        let of_keys = pages_of_bucket(keys + 1, bytes + REVISION_KEY_BYTES as u64 + 1);
        let of_others = pages_of_bucket(count, count * LEASE_BYTES_MAX) + EMPTY_BUCKETS.len() as u64 + 1;
        let mut bolt = BoltWriter::new(of_keys + of_others + logins.pages());

        logins.write(&mut bolt);
        EMPTY_BUCKETS.into_iter().for_each(|name| bolt.end_bucket(name));
        for name in ["finishedCompactRev", "scheduledCompactRev"] {
            bolt.put(name.as_bytes(), |value| value.extend(revision_key((revision, 0))));
        }
        bolt.end_bucket("meta");
        Self { bolt, revision, leases, last: (0, 0), section: FileSection::Keys }
    }

    /// Adds the next key in the order of `mod_revision`. `numbers` has its other fields.
    pub fn add_key(&mut self, key: &[u8], value: &[u8], numbers: &pb::KeyValue) {
        let position = if self.last.0 == numbers.mod_revision { self.last.1 + 1 } else { 0 };
        self.last = (numbers.mod_revision, position);
        self.bolt.put(&revision_key(self.last), |record| {
            numbers.encode_raw(record);
            for (tag, bytes) in FIELD_TAGS.into_iter().zip([key, value]) {
                record.push(tag);
                encode_varint(bytes.len() as u64, record);
                record.extend_from_slice(bytes);
            }
        });
    }

    /// After the last key: writes the next piece of the rest.
    pub fn write_rest(&mut self) {
        while !self.has_piece() && self.bolt.bytes_left() > 0 {
            match self.section {
                FileSection::Keys => self.end_keys(),
                FileSection::Leases => self.add_lease(),
                FileSection::End => self.bolt.write_rest(),
            }
        }
    }

    fn end_keys(&mut self) {
        // etcdutl takes the revision from the last record, also for `--bump-revision`. This one deletes the empty key.
        if self.last.0 < self.revision {
            self.bolt.put(&[revision_key((self.revision, 0)).as_slice(), b"t"].concat(), |_| {});
        }
        self.bolt.end_bucket("key");
        self.section = FileSection::Leases;
    }

    fn add_lease(&mut self) {
        let Some((id, ttl_s)) = self.leases.pop() else {
            self.bolt.end_bucket("lease");
            self.section = FileSection::End;
            return;
        };
        self.bolt.put(&id.to_be_bytes(), |record| StoredLease { id, ttl_s }.encode_raw(record));
    }

    /// Whether there are bytes to take.
    #[must_use]
    pub const fn has_piece(&self) -> bool {
        !self.bolt.output.is_empty()
    }

    /// Takes the bytes that were written. The last piece has no remaining bytes.
    pub fn take_piece(&mut self) -> Option<pb::SnapshotResponse> {
        let blob = Some(std::mem::take(&mut self.bolt.output)).filter(|bytes| !bytes.is_empty())?;
        Some(pb::SnapshotResponse { blob: blob.into(), remaining_bytes: self.bolt.bytes_left() })
    }
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(uint64, tag = "2")]
    ttl_s: u64,
}

fn revision_key((revision, position): (i64, u64)) -> [u8; REVISION_KEY_BYTES] {
    let mut key = [b'_'; REVISION_KEY_BYTES];
    key[..8].copy_from_slice(&revision.to_be_bytes());
    key[9..].copy_from_slice(&position.to_be_bytes());
    key
}
