//! The place of backups: a folder, or a path in a bucket of S3 or a compatible store.
//!
//! Invariant: a file appears whole or not at all, and is durable when the call returns.

use super::BackupError;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::{
    ClientConfigKey, ObjectStore, ObjectStoreExt as _, PutMode,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    local::LocalFileSystem,
    memory::InMemory,
    path::Path,
    prefix::PrefixStore,
};
use std::{collections::BTreeMap, fs::DirBuilder, os::unix::fs::DirBuilderExt as _, sync::Arc};
use tokio_rustls::rustls::crypto;

/// One of these must be set. Otherwise the library would ask the metadata service of a cloud, and fail only after a long
/// wait on any other machine.
const CREDENTIALS: [&str; 5] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_METADATA_ENDPOINT",
];
/// Most time for one request, unless `AWS_TIMEOUT` says otherwise. Enough for a file at 60 KB/s.
const REQUEST_MAX: &str = "5m";

/// A folder or a path in a bucket. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Target(Arc<dyn ObjectStore>);

impl Target {
    /// Opens `s3://BUCKET/PATH` with the `AWS_*` variables of this process, or else a folder. With `creates`, a missing
    /// folder is made, for its owner only.
    ///
    /// # Errors
    /// When the folder does not exist, or the URL or the variables are wrong.
    pub fn open(place: &str, creates: bool) -> Result<Self, BackupError> {
        match place.split_once("://") {
            None if !place.is_empty() => Self::folder(place.as_ref(), creates),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => Self::bucket(rest),
            _ => Err(BackupError::Usage(format!("{place:?} is neither a folder nor s3://BUCKET/PATH"))),
        }
    }

    /// A target in memory, for the simulation.
    #[must_use]
    pub fn in_memory() -> Self {
        Self(Arc::new(InMemory::new()))
    }

    fn folder(folder: &std::path::Path, creates: bool) -> Result<Self, BackupError> {
        let failed = |error| BackupError::Store(format!("{}: {error}", folder.display()));
        if creates {
            DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(failed)?;
        } else if !folder.try_exists().map_err(failed)? {
            return Err(BackupError::NotFound(format!("there is no folder {}", folder.display())));
        }
        Ok(Self(Arc::new(LocalFileSystem::new_with_prefix(folder)?.with_fsync(true).with_automatic_cleanup(true))))
    }

    fn bucket(place: &str) -> Result<Self, BackupError> {
        let (bucket, path) = place.split_once('/').unwrap_or((place, ""));
        let path = Path::parse(path).ok().filter(|_| !bucket.is_empty());
        let path = path.ok_or_else(|| BackupError::Usage(format!("s3://{place} is not s3://BUCKET/PATH")))?;
        let variable = |name: &str| std::env::var(name).unwrap_or_default();
        if CREDENTIALS.iter().all(|name| variable(name).is_empty()) {
            let advice =
                "S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; docs/backup.md has other ways to sign in";
            return Err(BackupError::Usage(advice.to_owned()));
        }
        #[expect(deprecated, reason = "it has no post-quantum key exchange; Cargo.toml says why we use it")]
        let _installed_before = crypto::ring::default_provider().install_default();
        // An endpoint with http:// is the user's own choice.
        let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_allow_http(true);
        if variable("AWS_TIMEOUT").is_empty() {
            builder = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST_MAX);
        }
        let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
        if let Some(endpoint) = endpoint.filter(|url| !url.starts_with("http://") && !url.starts_with("https://")) {
            return Err(BackupError::Usage(format!(
                "AWS_ENDPOINT_URL must begin with https:// or http://, and is {endpoint:?}"
            )));
        }
        let store = builder.build().map_err(|error| BackupError::Usage(error.to_string()))?;
        Ok(Self(Arc::new(PrefixStore::new(store, path))))
    }

    /// Writes a file, or replaces it.
    pub(crate) async fn put(&self, path: &str, bytes: Bytes) -> Result<(), BackupError> {
        self.0.put(&path.into(), bytes.into()).await?;
        Ok(())
    }

    /// Writes a file that must not exist with another content.
    pub(crate) async fn put_new(&self, path: &str, bytes: Bytes) -> Result<(), BackupError> {
        match self.0.put_opts(&path.into(), bytes.clone().into(), PutMode::Create.into()).await {
            // The answer to an earlier attempt was lost.
            Err(object_store::Error::AlreadyExists { .. }) if self.get(path).await? == bytes => Ok(()),
            Err(object_store::Error::AlreadyExists { .. }) => {
                Err(BackupError::Store(format!("another command has written {path} meanwhile")))
            }
            result => Ok(result.map(drop)?),
        }
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Bytes, BackupError> {
        match self.0.get(&path.into()).await {
            Err(object_store::Error::NotFound { .. }) => Err(BackupError::damaged(path, "it is missing")),
            found => Ok(found?.bytes().await?),
        }
    }

    /// Removes a file, if it exists.
    pub(crate) async fn remove(&self, path: &str) -> Result<(), BackupError> {
        match self.0.delete(&path.into()).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            result => Ok(result?),
        }
    }

    /// The names of the folders at the top.
    pub(crate) async fn folders(&self) -> Result<Vec<String>, BackupError> {
        Ok(self.0.list_with_delimiter(None).await?.common_prefixes.iter().map(ToString::to_string).collect())
    }

    /// The files below a folder, with their sizes.
    pub(crate) async fn files(&self, folder: &str) -> Result<BTreeMap<String, u64>, BackupError> {
        Ok(self
            .0
            .list(Some(&folder.into()))
            .map_ok(|file| (file.location.to_string(), file.size))
            .try_collect()
            .await?)
    }
}
