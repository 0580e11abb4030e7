//! The rows of a backup that exceed the limits of the cluster. A restore writes all others, and then fails with their names.

use meridian_base::{
    error::{Error, ErrorKind},
    key::printable,
};
use meridian_placement::{ETCD_COPY_SUFFIX, ETCD_KEYSPACE, is_etcd_store};
use meridian_proto::v1;

/// The rows that a restore has left out so far.
#[derive(Default)]
pub(super) struct TooLarge {
    pub(super) count: u64,
    /// The first one: why the cluster has refused it, and where it belongs.
    first: Option<(Error, String)>,
    /// Whether any is a row of etcd's API that gets another keyspace.
    has_etcd_copy: bool,
    /// The bytes of the longest key and of the longest value that were refused.
    key_bytes: usize,
    value_bytes: usize,
}

impl TooLarge {
    /// Whether a smaller request may be accepted after this error.
    pub(super) const fn is_cause_of(error: &Error) -> bool {
        matches!(error.kind(), ErrorKind::KeyTooLarge | ErrorKind::ValueTooLarge | ErrorKind::BatchTooLarge)
    }

    /// Notes a row that was refused when it was sent alone. `saved` is its keyspace in the backup.
    pub(super) fn add(&mut self, (saved, keyspace): (&str, &str), row: &v1::Row, error: Error) {
        self.count += 1;
        self.has_etcd_copy |= is_etcd_store(saved) && !is_etcd_store(keyspace) && !keyspace.contains(ETCD_COPY_SUFFIX);
        if error.kind() == ErrorKind::KeyTooLarge {
            self.key_bytes = self.key_bytes.max(row.key.len());
        } else {
            self.value_bytes = self.value_bytes.max(row.value.len());
        }
        // A single row is too large for a batch or a message only if its value exceeds the limit, too.
        let error =
            if error.kind() == ErrorKind::BatchTooLarge { Error::new(ErrorKind::ValueTooLarge, "") } else { error };
        self.first.get_or_insert_with(|| (error, format!("the key {} of {keyspace}", printable(&row.key))));
    }

    /// Fails if a row was left out.
    pub(super) fn check(self) -> Result<(), Error> {
        let Some((error, row)) = self.first else { return Ok(()) };
        let rows = match self.count - 1 {
            0 => format!("{row} was not restored, because its row is"),
            more => format!("{row} and {more} more were not restored, because their rows are"),
        };
        let settings =
            [("key", self.key_bytes), ("value", self.value_bytes)].into_iter().filter(|(_, bytes)| *bytes > 0);
        let settings: Vec<String> = settings.map(|(of, bytes)| format!("limits.{of}_bytes_max to {bytes}")).collect();
        let mut message = format!("{rows} too large for this cluster: raise {} on all nodes", settings.join(" and "));
        if self.has_etcd_copy {
            message += &format!(", or restore {ETCD_KEYSPACE} under a name that ends with {ETCD_COPY_SUFFIX}");
        }
        Err(Error { message: format!("{message}. All other rows are restored").into(), outcome: None, ..error })
    }
}
