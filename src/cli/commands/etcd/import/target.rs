//! The store that is filled: reads its keys, and writes changes in batches.
//!
//! Invariant: one batch is under way at a time, and each names the state of the store that the one before has left. So neither
//! a delayed batch nor a second import can undo a write unnoticed.

use crate::{commands::etcd::access::Access, failure::Failure, remote::Remote};
use anyhow::anyhow;
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::Span,
};
use meridian_client::query::range_of_span;
use meridian_etcd::pb;
use meridian_proto::v1;
use meridian_server::etcd_key_value;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// Most keys of a batch, and most bytes unless it has only one key. Other groups of a node wait while it is applied.
const BATCH_KEYS_MAX: usize = 4_096;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Most rows of a page that the cluster allows.
const PAGE_ROWS: u32 = 10_000;
/// The pause before a request is repeated doubles from the first to the second of these.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// A store that is closed for this import.
pub(super) struct Target {
    pub(super) remote: Remote,
    /// Its keyspace.
    pub(super) name: String,
    /// The store after the latest step.
    pub(super) state: v1::ImportEtcdReply,
    /// The keys that were written or deleted.
    pub(super) written: u64,
    pub(super) patience: Duration,
    /// Larger keys with their values are not copied, because no client could write them again.
    pub(super) request_bytes_max: usize,
    source_cluster_id: u64,
    /// The changes that are not written yet: the latest of each key.
    batch: BTreeMap<Bytes, pb::KeyValue>,
    batch_bytes: usize,
}

impl Target {
    /// Begins or continues the import.
    pub(super) async fn begin(
        remote: Remote,
        name: String,
        source_cluster_id: u64,
        begin: v1::ImportEtcdBegin,
        patience: Duration,
    ) -> Result<Self, Failure> {
        let state = v1::ImportEtcdReply::default();
        let batch = BTreeMap::new();
        let mut target = Self {
            remote,
            name,
            state,
            written: 0,
            patience,
            request_bytes_max: meridian_etcd::REQUEST_BYTES_MAX,
            source_cluster_id,
            batch,
            batch_bytes: 0,
        };
        target.send(v1::ImportEtcdRequest { begins: Some(begin), ..Default::default() }).await?;
        Ok(target)
    }

    /// One page of the keys in a range, and the token of the next page. An empty token ends the range.
    pub(super) async fn read(
        &self,
        range: &v1::KeyRange,
        page_token: Bytes,
    ) -> Result<(Vec<pb::KeyValue>, Bytes), Failure> {
        let request = v1::ScanRequest {
            keyspace: self.name.clone(),
            range: Some(range.clone()),
            page_rows: PAGE_ROWS,
            page_token,
            ..Default::default()
        };
        let page = insist(self.patience, async |_| self.remote.scan(request.clone()).await).await?;
        let keys = page.rows.iter().map(|row| etcd_key_value(&row.key, &row.value, row.lease));
        let keys =
            keys.collect::<Option<_>>().ok_or_else(|| anyhow!("{} has a row that is not a key of etcd", self.name))?;
        Ok((keys, page.next_page_token))
    }

    /// The first key of the store that lies in one of these spans.
    pub(super) async fn first_key_in(&self, spans: &[Span]) -> Result<Option<Bytes>, Failure> {
        for span in spans {
            let range = Some(range_of_span(span));
            let request = v1::ScanRequest { keyspace: self.name.clone(), range, limit: Some(1), ..Default::default() };
            let page = insist(self.patience, async |_| self.remote.scan(request.clone()).await).await?;
            if let Some(row) = page.rows.into_iter().next() {
                return Ok(Some(row.key));
            }
        }
        Ok(None)
    }

    /// Who reaches the store.
    pub(super) async fn access(&self) -> Result<Access, Failure> {
        let admin = self.remote.admin();
        let reply = insist(self.patience, async |_| Ok(admin.etcd_access(&self.name).await?)).await?;
        Ok(Access { store: self.name.clone(), reply })
    }

    /// Adds a key to the next batch, which deletes it if its version is 0.
    pub(super) async fn change(&mut self, key: pb::KeyValue) -> Result<(), Failure> {
        let bytes = key.key.len() + key.value.len();
        if self.batch.len() >= BATCH_KEYS_MAX || self.batch_bytes + bytes > BATCH_BYTES_MAX {
            self.flush(0).await?;
        }
        self.batch_bytes += bytes;
        // A slice would keep the whole answer of the source in memory.
        let key =
            pb::KeyValue { key: Bytes::copy_from_slice(&key.key), value: Bytes::copy_from_slice(&key.value), ..key };
        self.batch.insert(key.key.clone(), key);
        Ok(())
    }

    /// Writes the changes so far, and raises the revision of the store to `revision`.
    pub(super) async fn flush(&mut self, revision: i64) -> Result<(), Failure> {
        if self.batch.is_empty() && revision <= self.state.revision {
            return Ok(());
        }
        let to_pb = |pb::KeyValue { key, create_revision, mod_revision, version, value, lease }| v1::ImportEtcdKey {
            key,
            create_revision,
            mod_revision,
            version,
            value,
            lease,
        };
        let keys: Vec<_> = std::mem::take(&mut self.batch).into_values().map(to_pb).collect();
        let count = keys.len() as u64;
        self.batch_bytes = 0;
        self.write(v1::ImportEtcdBatch { keys, leases: None, revision }).await?;
        self.written += count;
        Ok(())
    }

    pub(super) async fn write(&mut self, batch: v1::ImportEtcdBatch) -> Result<(), Failure> {
        self.send(v1::ImportEtcdRequest { batch: Some(batch), ..Default::default() }).await
    }

    /// Lets the store answer.
    pub(super) async fn open(&mut self) -> Result<(), Failure> {
        let Err(failure) = self.send(v1::ImportEtcdRequest { ends: true, ..Default::default() }).await else {
            return Ok(());
        };
        // If the answer to the first attempt was lost, the second one has found no import to end.
        let admin = self.remote.admin();
        let is_open = admin.incomplete_keyspaces().await.is_ok_and(|all| all.iter().all(|one| one.name != self.name));
        if is_open && admin.partitions(&self.name).await.is_ok() { Ok(()) } else { Err(failure) }
    }

    async fn send(&mut self, step: v1::ImportEtcdRequest) -> Result<(), Failure> {
        let admin = self.remote.admin();
        let mut request = v1::ImportEtcdRequest {
            keyspace: self.name.clone(),
            source_cluster_id: self.source_cluster_id,
            fencing_token: self.state.fencing_token,
            ..step
        };
        let attempt = async |may_have_applied: bool| {
            let reply = admin.import_etcd(&request).await?;
            if reply.is_applied || !may_have_applied {
                return Ok(reply);
            }
            // The earlier attempt may have changed the token. Writing its batch once more does no harm.
            request.fencing_token = reply.fencing_token;
            Ok(admin.import_etcd(&request).await?)
        };
        self.state = insist(self.patience, attempt).await.map_err(|error| self.explain(error))?;
        if self.state.is_applied {
            return Ok(());
        }
        Err(anyhow!("something else has changed the store {}; is a second import of it running?", self.name).into())
    }

    fn explain(&self, mut error: Error) -> Failure {
        let name = &self.name;
        let next = match error.kind() {
            ErrorKind::InvalidField => return Failure::Usage(format!("error: {}", error.message)),
            ErrorKind::QuotaExceeded => {
                error.message = format!("the etcd does not fit: {}", error.message).into();
                format!("raise the quota with `meridian keyspace quota {name}`, and run the import again")
            }
            ErrorKind::MemoryFull | ErrorKind::DiskFull => {
                format!("make room on each node with a replica of {name}, and run the import again")
            }
            _ if may_pass(&error) => "run the import again when the cluster works".to_owned(),
            _ => return error.into(),
        };
        // The next run finds out what was written.
        error.outcome = None;
        error.with("next", next).into()
    }
}

/// Repeats an attempt after errors that may pass. It is told whether an earlier one may have had an effect.
pub(super) async fn insist<T>(
    patience: Duration,
    mut attempt: impl AsyncFnMut(bool) -> Result<T, Error>,
) -> Result<T, Error> {
    let until = Instant::now() + patience;
    let mut pause = PAUSES.0;
    let mut may_have_applied = false;
    loop {
        match attempt(may_have_applied).await {
            Err(error) if may_pass(&error) && Instant::now() < until => {
                may_have_applied |= error.outcome != Some(Outcome::NotApplied);
                sleep(pause.max(Duration::from_millis(error.retry_after_ms.into())).min(PAUSES.1)).await;
                pause = (pause * 2).min(PAUSES.1);
            }
            answer => return answer,
        }
    }
}

pub(super) fn may_pass(error: &Error) -> bool {
    let needs_operator = matches!(error.kind(), ErrorKind::QuotaExceeded | ErrorKind::MemoryFull | ErrorKind::DiskFull);
    // A node may not know a new store yet.
    let is_late =
        matches!(error.kind(), ErrorKind::DeadlineExceeded | ErrorKind::OutcomeUnknown | ErrorKind::KeyspaceUnknown);
    !needs_operator && (error.is_retryable() || is_late || error.outcome == Some(Outcome::Unknown))
}
