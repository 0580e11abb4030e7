//! The rows that a restore cannot bring back, and why.

use super::{BackupError, Manifest, Missing, Shape};
use bytes::Bytes;
use meridian_base::key::{Layout, Span, Version, first_u64, integer_key};
use meridian_placement::backups::Part;

/// A range of keys of which rows may be absent after a restore. The rows that were restored in it are right.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Loss {
    /// The keyspace, by its name in the backup.
    pub keyspace: String,
    /// The keys.
    pub keys: Span,
    /// Why.
    pub cause: Cause,
}

/// Why rows cannot be restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Cause {
    /// A file of rows cannot be used.
    Rows(Fault),
    /// A file of changes cannot be used. Any row may have changed in it, so only those that were written later are known.
    Changes {
        /// The file.
        fault: Fault,
        /// The moments up to this version do not need it, nor any other file of changes that cannot be used.
        whole_until: Version,
    },
    /// The rows could not be read when the backup was made.
    NotCopied(Missing),
}

/// A file that is missing, damaged or unreadable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    /// The file, in the target.
    pub path: String,
    /// What is wrong with it.
    pub why: String,
}

impl Fault {
    /// The fault of the file that an error is about. Errors that concern more than one file are returned.
    pub(crate) fn of(error: BackupError) -> Result<Self, BackupError> {
        match error {
            BackupError::Damaged { path, why } => Ok(Self { path, why }),
            other => Err(other),
        }
    }

    /// The error of a command that cannot do without the file.
    #[must_use]
    pub fn to_error(&self) -> BackupError {
        BackupError::damaged(&self.path, &self.why)
    }
}

impl Cause {
    /// The file that is to blame, if any.
    #[must_use]
    pub const fn fault(&self) -> Option<&Fault> {
        match self {
            Self::Rows(fault) | Self::Changes { fault, .. } => Some(fault),
            Self::NotCopied(_) => None,
        }
    }
}

impl Loss {
    /// The rows, with bounds that the options of a restore can express. `manifest` is the backup that lacks them.
    #[must_use]
    pub fn part(&self, manifest: &Manifest) -> Part {
        if let Cause::NotCopied(missing) = &self.cause {
            return missing.part();
        }
        let has_integers = manifest.keyspace(&self.keyspace).is_some_and(|saved| saved.shape.integers_below.is_some());
        // A file ends right behind its last key: at that key with a zero byte added.
        let exact = |bound: &Bytes| match has_integers && bound.len() > size_of::<u64>() {
            true => integer_key(first_u64(bound).saturating_add(1)),
            false => bound.clone(),
        };
        Part::new(Layout::Ordered, Span::new(exact(&self.keys.start), self.keys.end.as_ref().map(exact)))
    }

    /// The rows among these keys that a backup has never had.
    #[must_use]
    pub fn not_copied(manifest: &Manifest, keys: &Span) -> Vec<Self> {
        let of = |missing: &Missing| {
            let saved = manifest.keyspaces().iter().find(|saved| saved.shape.name == missing.keyspace);
            // A partition of a hashed keyspace has keys from everywhere.
            let span = if saved.is_none_or(|saved| saved.shape.is_hashed) { Span::all() } else { missing.span() };
            let cause = Cause::NotCopied(missing.clone());
            Self { keyspace: missing.keyspace.clone(), keys: span.intersect(keys), cause }
        };
        manifest.missing().iter().map(of).filter(|loss| !loss.keys.is_empty()).collect()
    }

    /// Adds a loss to those of a keyspace. It extends one with the same cause that ends where it begins.
    pub(crate) fn add(losses: &mut Vec<Self>, shape: &Shape, keys: Span, cause: Cause) {
        let is_before = |loss: &&mut Self| loss.cause == cause && loss.keys.end.as_ref() == Some(&keys.start);
        match losses.iter_mut().find(is_before) {
            Some(before) => before.keys.end = keys.end,
            None => losses.push(Self { keyspace: shape.name.clone(), keys, cause }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SavedKeyspace;
    use serde_json::json;

    #[test]
    fn rows_that_were_not_copied_are_named_among_the_wanted_keys() {
        let span = |start: &'static str, end: &'static str| Span::new(start.into(), Some(end.into()));
        let mut manifest = Manifest::default();
        for (name, positions) in [("ordered", "keys"), ("hashed", "tokens")] {
            let shape = Shape { is_hashed: name == "hashed", ..Shape::named(name) };
            manifest.content.keyspaces.push(SavedKeyspace { shape, layers: Vec::new(), changes: None });
            // From "m" on.
            let missing = json!({ "keyspace": name, "partition": 2, "positions": positions, "start": "bQ==" });
            manifest.content.missing.push(serde_json::from_value(missing).unwrap());
        }
        let named = |keys| Loss::not_copied(&manifest, &keys).into_iter().map(|loss| loss.keys).collect::<Vec<_>>();
        assert_eq!(named(span("a", "x")), [span("m", "x"), span("a", "x")]);
        assert_eq!(named(span("a", "m")), [span("a", "m")]);
    }
}
