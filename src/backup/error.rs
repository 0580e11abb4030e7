//! Why a backup cannot be made, read or restored.

use meridian_base::error::Error;

/// Why a backup cannot be made, read or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The cluster has refused, or does not answer.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// The folder or the object store fails.
    #[error("the target fails: {0}")]
    Store(String),
    /// A file is missing, or not as it was written.
    #[error("{path} is damaged: {why}")]
    Damaged {
        /// The file, in the target.
        path: String,
        /// What is wrong with it.
        why: String,
    },
    /// The request cannot be met as it is. The text says what to do.
    #[error("{0}")]
    Usage(String),
    /// There is no such backup, or no such keyspace in it.
    #[error("{0}")]
    NotFound(String),
}

impl BackupError {
    pub(crate) fn damaged(path: &str, why: impl ToString) -> Self {
        Self::Damaged { path: path.to_owned(), why: why.to_string() }
    }
}

impl From<meridian_client::Error> for BackupError {
    fn from(error: meridian_client::Error) -> Self {
        Self::Cluster(error.into())
    }
}
