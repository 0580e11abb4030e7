//! Files in a bucket of S3 or a compatible store: retries, and ways around the features that a store lacks.
//!
//! | the store | what happens |
//! |---|---|
//! | fails in a way that may pass | The request is retried until the patience ends. Each request is safe to repeat. |
//! | has no conditional puts | The file is written if a read does not find it. |
//! | needs checksums, as with Object Lock | After the first refusal, each put has one. Some other stores refuse checksums. |

use super::{exchange::Refusal, variables::Variables};
use crate::BackupError;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http::{Method, StatusCode};
use object_store::{
    Error, ObjectStore, ObjectStoreExt as _, PutMode,
    aws::{AmazonS3Builder, Checksum},
    client::HttpError,
    memory::InMemory,
    path::Path,
    prefix::PrefixStore,
};
use std::{
    collections::BTreeMap,
    error::Error as StdError,
    iter::successors,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};
use tokio_rustls::rustls::crypto;

const DEFAULT_PATIENCE: Duration = Duration::from_secs(60);
/// The pause before a retry begins with the first time, and doubles up to the second.
const RETRY_PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Failures are an outage, and worth a warning, when they have lasted this long.
const OUTAGE_MIN: Duration = Duration::from_secs(1);

/// A path in a bucket.
#[derive(Clone, Debug)]
pub(super) struct Bucket {
    stores: Arc<Stores>,
    /// How long a request is retried after its first failure.
    pub(super) patience: Duration,
    pub(super) warn: fn(&str),
}

#[derive(Debug)]
struct Stores {
    /// The URL and the endpoint, for errors.
    name: String,
    plain: Box<dyn ObjectStore>,
    /// The same path, with a checksum in each put.
    checksummed: Option<Box<dyn ObjectStore>>,
    needs_checksums: AtomicBool,
    /// There was a warning, and no request has succeeded since.
    has_outage: AtomicBool,
}

impl Bucket {
    /// Opens `BUCKET/PATH`.
    pub(super) fn open(place: &str) -> Result<Self, BackupError> {
        // A secret of Kubernetes that was made with `echo` has a line end.
        let place = place.trim_end_matches(['\r', '\n']);
        let (bucket, path) = place.split_once('/').unwrap_or((place, ""));
        let path =
            Path::parse(path).map_err(|_| BackupError::Usage(format!("s3://{place} is not s3://BUCKET/PATH")))?;
        let variables = Variables::of_process();
        let builder = variables.builder(bucket).map_err(BackupError::Usage)?;
        let _installed_before = crypto::aws_lc_rs::default_provider().install_default();
        let build = |builder: AmazonS3Builder| match builder.build() {
            Ok(store) => Ok(Box::new(PrefixStore::new(store, path.clone())) as Box<dyn ObjectStore>),
            Err(error) => Err(BackupError::Usage(describe(&error))),
        };
        let checksummed = build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?;
        let at = variables.endpoint().map(|endpoint| format!(" at {endpoint}")).unwrap_or_default();
        Ok(Self::new(format!("s3://{place}{at}"), build(builder)?, Some(checksummed)))
    }

    pub(super) fn in_memory() -> Self {
        Self::new("memory".to_owned(), Box::new(InMemory::new()), None)
    }

    fn new(name: String, plain: Box<dyn ObjectStore>, checksummed: Option<Box<dyn ObjectStore>>) -> Self {
        let stores = Stores { name, plain, checksummed, needs_checksums: false.into(), has_outage: false.into() };
        Self { stores: Arc::new(stores), patience: DEFAULT_PATIENCE, warn: |_| {} }
    }

    pub(super) async fn put(&self, path: &str, bytes: Bytes) -> Result<(), BackupError> {
        self.write(path, &bytes, PutMode::Overwrite).await.map_err(|error| self.failed("write", path, &error))
    }

    /// `false`: the file exists, and was not changed.
    pub(super) async fn put_if_absent(&self, path: &str, bytes: Bytes) -> Result<bool, BackupError> {
        match self.write(path, &bytes, PutMode::Create).await {
            Ok(()) => Ok(true),
            Err(Error::AlreadyExists { .. }) => Ok(false),
            Err(error) if is_not_implemented(&error) => match self.get(path).await? {
                Some(_) => Ok(false),
                None => self.put(path, bytes).await.map(|()| true),
            },
            Err(error) => Err(self.failed("write", path, &error)),
        }
    }

    async fn write(&self, path: &str, bytes: &Bytes, mode: PutMode) -> Result<(), Error> {
        let (Stores { plain, checksummed, needs_checksums, .. }, path) = (&*self.stores, Path::from(path));
        let had_checksum = needs_checksums.load(Relaxed);
        let store = checksummed.as_ref().filter(|_| had_checksum).unwrap_or(plain);
        let result = self.retry(|| store.put_opts(&path, bytes.clone().into(), mode.clone().into())).await;
        match (result, checksummed) {
            (Err(error), Some(store)) if !had_checksum && may_lack_checksum(&error) => {
                self.retry(|| store.put_opts(&path, bytes.clone().into(), mode.clone().into())).await?;
                needs_checksums.store(true, Relaxed);
                Ok(())
            }
            (result, _) => result.map(drop),
        }
    }

    pub(super) async fn get(&self, path: &str) -> Result<Option<Bytes>, BackupError> {
        let location = Path::from(path);
        match self.retry(|| async { self.stores.plain.get(&location).await?.bytes().await }).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) if is_of_one_file(&error) => {
                Err(BackupError::damaged(path, format!("it cannot be read: {}", describe(&error))))
            }
            Err(error) => Err(self.failed("read", path, &error)),
        }
    }

    pub(super) async fn remove(&self, path: &str) -> Result<(), BackupError> {
        let location = Path::from(path);
        match self.retry(|| self.stores.plain.delete(&location)).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed("remove", path, &error)),
        }
    }

    pub(super) async fn folders(&self) -> Result<Vec<String>, BackupError> {
        let list = self.retry(|| self.stores.plain.list_with_delimiter(None)).await;
        let list = list.map_err(|error| self.failed("list", "the backups", &error))?;
        Ok(list.common_prefixes.iter().map(ToString::to_string).collect())
    }

    pub(super) async fn files(&self, folder: &str, after: &str) -> Result<BTreeMap<String, u64>, BackupError> {
        let location = Path::from(folder);
        let all = || match after {
            "" => self.stores.plain.list(Some(&location)),
            _ => self.stores.plain.list_with_offset(Some(&location), &Path::from(format!("{folder}/{after}"))),
        };
        let list = || all().map_ok(|file| (file.location.to_string(), file.size));
        self.retry(|| list().try_collect()).await.map_err(|error| self.failed("list", folder, &error))
    }

    /// The patience counts from the first failure, so that a request that has timed out is retried, too.
    async fn retry<T, F: Future<Output = Result<T, Error>>>(&self, request: impl Fn() -> F) -> Result<T, Error> {
        let (mut first_failure, mut pause) = (None, RETRY_PAUSES.0);
        loop {
            let error = match request().await {
                Err(error) if may_pass(&error) => error,
                result => {
                    self.stores.has_outage.store(false, Relaxed);
                    return result;
                }
            };
            let waited = first_failure.get_or_insert_with(Instant::now).elapsed();
            if waited >= self.patience {
                return Err(error);
            }
            if waited >= OUTAGE_MIN && !self.stores.has_outage.swap(true, Relaxed) {
                let (name, why, seconds) = (&self.stores.name, describe(&error), self.patience.as_secs());
                (self.warn)(&format!("{name} fails: {why}; trying again for up to {seconds} s"));
            }
            sleep(pause.min(self.patience.saturating_sub(waited))).await;
            pause = (2 * pause).min(RETRY_PAUSES.1);
        }
    }

    fn failed(&self, verb: &str, what: &str, error: &Error) -> BackupError {
        let advice = match refusal(error) {
            Some(refusal) if refusal.status == StatusCode::MOVED_PERMANENTLY => "; check AWS_REGION",
            None if is_of_certificate(error) => "; AWS_CA_BUNDLE names the file of a private CA",
            _ => "",
        };
        BackupError::Store(format!("cannot {verb} {what} in {}: {}{advice}", self.stores.name, describe(error)))
    }
}

/// An error and its causes.
fn chain(error: &Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    successors(Some(error as &(dyn StdError + 'static)), |&error| error.source())
}

fn refusal(error: &Error) -> Option<&Refusal> {
    chain(error).find_map(|cause| cause.downcast_ref())
}

/// The causes of an error, each once. If a request has failed, they begin below the wrappers of the library.
fn describe(error: &Error) -> String {
    let wrappers = chain(error).position(<dyn StdError>::is::<HttpError>).map_or(0, |at| at + 1);
    let mut texts: Vec<String> = Vec::new();
    for text in chain(error).skip(wrappers).map(ToString::to_string) {
        if !texts.iter().any(|earlier| earlier.contains(&text)) {
            texts.push(text);
        }
    }
    texts.join(": ")
}

fn may_pass(error: &Error) -> bool {
    const CODES: [&str; 4] = ["RequestTimeout", "SlowDown", "OperationAborted", "ConditionalRequestConflict"];
    match refusal(error) {
        Some(Refusal { status, code, .. }) => {
            status.is_server_error() && !is_not_implemented(error)
                || matches!(*status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
                || CODES.contains(&&**code)
        }
        None => chain(error).any(<dyn StdError>::is::<HttpError>) && !is_of_certificate(error),
    }
}

/// The error of rustls is hidden in an `io::Error`, which shows only its text.
fn is_of_certificate(error: &Error) -> bool {
    chain(error).any(|cause| cause.to_string().starts_with("invalid peer certificate"))
}

fn is_not_implemented(error: &Error) -> bool {
    let says_so = |refusal: &Refusal| refusal.status == StatusCode::NOT_IMPLEMENTED || refusal.code == "NotImplemented";
    matches!(error, Error::NotImplemented { .. }) || refusal(error).is_some_and(says_so)
}

/// Stores differ in the code with which they ask for a checksum, but all answer 400.
fn may_lack_checksum(error: &Error) -> bool {
    refusal(error).is_some_and(|refusal| refusal.status == StatusCode::BAD_REQUEST) && !is_not_implemented(error)
}

/// Whether the file is archived, closed to this user, or encrypted with a KMS key that cannot be used.
fn is_of_one_file(error: &Error) -> bool {
    // A refused POST was a request for credentials.
    refusal(error).filter(|refusal| refusal.method == Method::GET && !may_pass(error)).is_some_and(|refusal| {
        matches!(&*refusal.code, "InvalidObjectState" | "AccessDenied") || refusal.code.starts_with("KMS.")
    })
}
