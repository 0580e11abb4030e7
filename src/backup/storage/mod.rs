//! The place of backups: a folder, or a path in a bucket of S3 or a compatible store.
//!
//! | module | job |
//! |---|---|
//! | `folder` | files in a folder |
//! | `bucket` | files in a bucket: retries, and ways around the features that a store lacks |
//! | `variables` | checks the `AWS_*` variables |
//! | `exchange` | one HTTP request to a store: its timeout, and the meaning of its answer |
//!
//! Invariants:
//! * a file appears whole or not at all, and is durable when the call returns;
//! * [`BackupError::Damaged`] is about one file, and other files may be readable. [`BackupError::Store`] is about the whole
//!   target, and says nothing about the file.

mod bucket;
mod exchange;
mod folder;
mod variables;

use super::BackupError;
use bucket::Bucket;
use bytes::Bytes;
use folder::Folder;
use futures_util::future::BoxFuture;
use std::{collections::BTreeMap, time::Duration};

/// A folder or a path in a bucket. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Target(Store);

#[derive(Clone, Debug)]
enum Store {
    Folder(Folder),
    Bucket(Bucket),
}

impl Target {
    /// Opens `s3://BUCKET/PATH` with the `AWS_*` variables of this process, or else a folder. With `creates`, a missing
    /// folder is made, for its owner only.
    ///
    /// # Errors
    /// When the folder does not exist, or the URL or the variables are wrong.
    pub fn open(place: &str, creates: bool) -> Result<Self, BackupError> {
        Ok(Self(match place.split_once("://") {
            None if !place.is_empty() => Store::Folder(Folder::open(place, creates)?),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => Store::Bucket(Bucket::open(rest)?),
            _ => return Err(BackupError::Usage(format!("{place:?} is neither a folder nor s3://BUCKET/PATH"))),
        }))
    }

    /// A target in memory, for the simulation.
    #[must_use]
    pub fn in_memory() -> Self {
        Self(Store::Bucket(Bucket::in_memory()))
    }

    /// Sets how long a request to a bucket is retried after its first failure. `warn` is told when an outage begins.
    #[must_use]
    pub fn with_patience(mut self, patience: Duration, warn: fn(&str)) -> Self {
        if let Store::Bucket(bucket) = &mut self.0 {
            (bucket.patience, bucket.warn) = (patience, warn);
        }
        self
    }

    /// A warning if this is a local folder whose name looks like another place, such as `s3:/bucket`.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        match &self.0 {
            Store::Folder(folder) => folder.warning(),
            Store::Bucket(_) => None,
        }
    }

    /// Writes a file, or replaces it.
    pub(crate) async fn put(&self, path: &str, bytes: Bytes) -> Result<(), BackupError> {
        match &self.0 {
            Store::Folder(folder) => folder.put(path, bytes).await,
            Store::Bucket(bucket) => bucket.put(path, bytes).await,
        }
    }

    /// Writes a file unless it exists. Returns whether it has this content now.
    pub(crate) async fn put_new(&self, path: &str, bytes: Bytes) -> Result<bool, BackupError> {
        let is_written = match &self.0 {
            Store::Folder(folder) => folder.put_if_absent(path, bytes.clone()).await?,
            Store::Bucket(bucket) => bucket.put_if_absent(path, bytes.clone()).await?,
        };
        // The content is equal if the answer to an earlier attempt was lost.
        Ok(is_written || self.get(path).await? == bytes)
    }

    /// Reads a file. It counts as damaged if it is missing, or if the target works but cannot read this file.
    #[inline(never)]
    pub(crate) fn get<'f>(&'f self, path: &'f str) -> BoxFuture<'f, Result<Bytes, BackupError>> {
        Box::pin(async move {
            let found = match &self.0 {
                Store::Folder(folder) => folder.get(path).await?,
                Store::Bucket(bucket) => bucket.get(path).await?,
            };
            found.ok_or_else(|| BackupError::damaged(path, "it is missing"))
        })
    }

    /// Removes a file, if it exists.
    #[inline(never)]
    pub(crate) fn remove<'f>(&'f self, path: &'f str) -> BoxFuture<'f, Result<(), BackupError>> {
        Box::pin(async move {
            match &self.0 {
                Store::Folder(folder) => folder.remove(path).await,
                Store::Bucket(bucket) => bucket.remove(path).await,
            }
        })
    }

    /// The names of the folders at the top.
    #[inline(never)]
    pub(crate) fn folders(&self) -> BoxFuture<'_, Result<Vec<String>, BackupError>> {
        Box::pin(async move {
            match &self.0 {
                Store::Folder(folder) => folder.folders().await,
                Store::Bucket(bucket) => bucket.folders().await,
            }
        })
    }

    /// The paths of the files in a folder at the top, with their sizes.
    #[inline(never)]
    pub(crate) fn files<'f>(&'f self, name: &'f str) -> BoxFuture<'f, Result<BTreeMap<String, u64>, BackupError>> {
        Box::pin(async move { self.files_after(name, "").await })
    }

    /// As [`Self::files`], for those whose names sort behind `after`.
    pub(crate) async fn files_after(&self, name: &str, after: &str) -> Result<BTreeMap<String, u64>, BackupError> {
        match &self.0 {
            Store::Folder(folder) => folder.files(name, after.to_owned()).await,
            Store::Bucket(bucket) => bucket.files(name, after).await,
        }
    }
}
