//! Keyspaces that lack rows: their restore or import has not finished, or a recovery has found no replica of a partition.
//!
//! The mark belongs to a name, so a restore sets it before it creates the keyspace. It names the missing parts, and each
//! restore takes away those that it has filled.
//!
//! Invariant: a mark goes only with its last part, with its keyspace, at the end of its import, or when an operator accepts
//! the loss.

use super::Part;

/// The mark of a keyspace that lacks rows.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Incomplete {
    /// The rows that it may lack.
    #[prost(message, repeated, tag = "1")]
    pub parts: Vec<Part>,
    /// Whether a restore only adds rows to a keyspace in use. Otherwise backups of the keyspace are
    /// partial, and a store of etcd's API refuses calls.
    #[prost(bool, tag = "2")]
    pub is_usable: bool,
    /// The restore that has not finished.
    #[prost(message, optional, tag = "3")]
    pub source: Option<Source>,
    /// When a recovery has lost the rows, in milliseconds since 1970. A later backup cannot have them.
    #[prost(uint64, optional, tag = "4")]
    pub lost_ms: Option<u64>,
    /// The import of an etcd that has not finished.
    #[prost(message, optional, tag = "5")]
    pub import: Option<ImportSource>,
    /// From feature level 7 on: those of the rows that are not there at all. Their partitions accept only a restore.
    #[prost(message, repeated, tag = "6")]
    pub closed: Vec<Part>,
}

/// The etcd from which a store is imported.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ImportSource {
    /// Its cluster id.
    #[prost(fixed64, tag = "1")]
    pub cluster_id: u64,
    /// Its endpoints, for messages.
    #[prost(string, tag = "2")]
    pub endpoints: String,
    /// Its revision when the import last began or continued. 0: the store is closed, and has yet to be found empty.
    #[prost(int64, tag = "3")]
    pub revision: i64,
}

/// Where the rows of a restore come from.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Source {
    /// The folder or bucket.
    #[prost(string, tag = "1")]
    pub target: String,
    /// The id of the backup.
    #[prost(string, tag = "2")]
    pub backup: String,
    /// The version up to which later changes are restored. 0: none are.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The name of the keyspace in the backup.
    #[prost(string, tag = "4")]
    pub keyspace: String,
}

/// Changes the mark of a keyspace.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MarkKeyspace {
    /// The name of the keyspace.
    #[prost(string, tag = "1")]
    pub name: String,
    /// `None`: an import ends, or an operator accepts the loss.
    #[prost(oneof = "Marking", tags = "2, 3")]
    pub marking: Option<Marking>,
}

/// What has happened to the rows of a keyspace.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Marking {
    /// A restore or an import begins, or rows are lost.
    #[prost(message, tag = "2")]
    Lacks(Incomplete),
    /// A restore has written its last row.
    #[prost(message, tag = "3")]
    Restored(RestoreEnd),
}

/// What a restore has brought back.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RestoreEnd {
    /// The rows that were asked for.
    #[prost(message, required, tag = "1")]
    pub part: Part,
    /// Those of them that the backup lacks.
    #[prost(message, repeated, tag = "2")]
    pub lost: Vec<Part>,
    /// The moment of the rows, in milliseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub saved_ms: u64,
}

impl Incomplete {
    /// The mark for rows that a recovery has lost at this time.
    #[must_use]
    pub fn lost(parts: Vec<Part>, wall_ms: u64) -> Self {
        Self { parts: Part::bounded(parts), lost_ms: Some(wall_ms), ..Self::default() }
    }

    /// The mark for a store that is imported.
    #[must_use]
    pub fn imported(source: ImportSource) -> Self {
        Self { parts: vec![Part::default()], import: Some(source), ..Self::default() }
    }

    /// Why a store lacks keys, as the end of a sentence.
    #[must_use]
    pub const fn cause(&self) -> &'static str {
        match self {
            Self { import: Some(_), .. } => "its import has not finished",
            Self { lost_ms: Some(_), .. } => "a recovery has lost them",
            _ => "its restore has not finished",
        }
    }

    /// The mark when `new` is missing, too.
    fn and(self, new: Self) -> Self {
        match (&self.import, &new.import) {
            (None, None) => {}
            (Some(old), Some(next)) if old.cluster_id == next.cluster_id && old.revision <= next.revision => {
                return new;
            }
            // An import compares all keys before it ends, so it also brings back those that a recovery has lost.
            _ => return self,
        }
        let is_repair = new.lost_ms.is_none() && (self.lost_ms.is_some() || new.is_usable && !self.is_usable);
        if is_repair {
            return self;
        }
        let mut parts = new.parts;
        if self.is_usable == new.is_usable {
            parts.extend(self.parts);
        }
        Self { parts, closed: Part::joined([self.closed, new.closed].concat()), ..new }
    }

    fn after(self, end: &RestoreEnd) -> Self {
        if self.import.is_some() || self.lost_ms.is_some_and(|lost_ms| lost_ms < end.saved_ms) {
            return self;
        }
        let still_missing = |parts: &[Part]| {
            let untouched = parts.iter().flat_map(|part| part.without(&end.part));
            let lost = parts.iter().flat_map(|part| end.lost.iter().filter_map(|lost| part.within(lost)));
            untouched.chain(lost).collect()
        };
        Self { parts: still_missing(&self.parts), closed: still_missing(&self.closed), ..self }
    }
}

impl Marking {
    /// The mark after this change. `None`: the keyspace is whole.
    pub fn applied_to(self, old: Option<Incomplete>) -> Option<Incomplete> {
        let mut mark = match (self, old) {
            // A node with an old map must not continue an import that has ended: the store may be in use.
            (Self::Lacks(new), None) if new.import.as_ref().is_some_and(|source| source.revision > 0) => return None,
            (Self::Lacks(new), None) => new,
            (Self::Lacks(new), Some(old)) => old.and(new),
            (Self::Restored(end), old) => old?.after(&end),
        };
        mark.parts = Part::bounded(mark.parts);
        (!mark.parts.is_empty()).then_some(mark)
    }
}
