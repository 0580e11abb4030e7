//! The method `Admin.ImportEtcd`: closes a store for an import, writes its batches, and opens it again.
//!
//! Invariant: a batch is written only to a store that was found empty after it was closed, and that has been closed since.

use super::{
    AdminService,
    backups::{change_policies, check_word},
    deadline_of,
};
use crate::{
    access::Sender,
    effect::{Ending, everywhere},
};
use meridian_base::error::Error;
use meridian_etcd::{Import, Imported, LeaseRange, pb};
use meridian_node::{Demand, Node, map_where};
use meridian_placement::{
    Command, Map,
    backups::{ImportSource, Incomplete, MarkKeyspace, Marking},
    limits,
};
use meridian_proto::v1;
use meridian_service::etcd::Stores;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// One call about one store.
struct Step<'a> {
    node: &'a Node,
    stores: &'a Stores,
    name: &'a str,
    /// The cluster id of the source.
    cluster_id: u64,
    deadline: Instant,
}

impl AdminService {
    pub(super) async fn import_etcd(
        &self,
        request: Request<v1::ImportEtcdRequest>,
    ) -> Result<Response<v1::ImportEtcdReply>, Status> {
        let sender = Sender::of(&request);
        let deadline = deadline_of(&request);
        let v1::ImportEtcdRequest { keyspace, source_cluster_id, begins, batch, ends, fencing_token } =
            request.into_inner();
        // The audit log would get a line for each batch.
        let what = match (&begins, ends) {
            (Some(_), _) => format!("begin or continue an import from etcd into {keyspace:?}"),
            (None, true) => format!("end the import from etcd into {keyspace:?}"),
            (None, false) => String::new(),
        };
        let execute = async {
            limits::check_store(&keyspace)?;
            let responder = &self.0.running()?.responder;
            let node = responder.node();
            let stores = responder.etcd();
            let step = Step { node, stores, name: &keyspace, cluster_id: source_cluster_id, deadline };
            match (begins, batch, ends) {
                (Some(begin), None, false) => step.begin(begin).await,
                (None, Some(batch), false) => step.write(import_of(batch, fencing_token), &sender).await,
                (None, None, true) => step.end(fencing_token).await,
                _ => Err(Error::field("begins", "set exactly one of `begins`, `batch` and `ends`")),
            }
        };
        self.0.change(&sender, &keyspace, &what, Ending::by(deadline), Box::pin(execute)).await
    }
}

impl Step<'_> {
    async fn begin(&self, begin: v1::ImportEtcdBegin) -> Result<v1::ImportEtcdReply, Error> {
        check_word("endpoints", &begin.endpoints)?;
        if begin.revision < 1 {
            return Err(Error::field("revision", "must be at least 1"));
        }
        let source = ImportSource { cluster_id: self.cluster_id, endpoints: begin.endpoints, revision: begin.revision };
        let known = self.source_in(&self.node.routing().map())?.map(|known| known.revision);
        match known {
            None | Some(0) => self.close_empty(&source, known.is_some()).await?,
            Some(known) if known > source.revision => {
                let name = self.name;
                return Err(refusal(format!(
                    "the revision of the source has gone back from {known} to {}, so it is not the etcd that {name} has \
                     copied so far. To copy it anyway, run `meridian keyspace drop {name}` and import it again",
                    source.revision
                )));
            }
            Some(_) => {}
        }
        self.mark(Some(source)).await?;
        self.check_importing().await?;
        Ok(reply_of(&self.look().await?, true))
    }

    /// Closes the store, and creates it if there is none. Fails, and leaves it open, if it is in use.
    async fn close_empty(&self, source: &ImportSource, is_closed: bool) -> Result<(), Error> {
        let exists = || self.node.routing().look().etcd_store(self.name).is_some();
        if !is_closed && exists() {
            // A mistyped name must not close a store even for a moment.
            let listed = self.stores.list(&|name| name == self.name).await;
            let watchers = listed.iter().filter_map(|store| store.figures).map(|figures| figures.watchers).sum();
            self.check_unused(&self.look().await?, watchers)?;
        }
        self.mark(Some(ImportSource { revision: 0, ..source.clone() })).await?;
        if !exists() {
            let create = v1::CreateKeyspaceRequest { name: self.name.to_owned(), ..Default::default() };
            super::create::create(self.node, create, self.deadline).await?;
        }
        // A client may have written its first key meanwhile, also at a node that had not closed the store yet.
        everywhere(self.node, halfway_to(self.deadline)).await;
        let unused = self.check_unused(&self.look().await?, 0);
        if unused.is_err() && self.source_in(&self.node.routing().map())?.is_some_and(|known| known.revision == 0) {
            self.mark(None).await?;
        }
        unused
    }

    fn check_unused(&self, Imported { keys, leases, .. }: &Imported, watchers: u64) -> Result<(), Error> {
        if keys + leases + watchers == 0 {
            return Ok(());
        }
        let name = self.name;
        Err(refusal(format!(
            "the store {name} is in use (keys: {keys}, leases: {leases}, watches: {watchers}), and an import never overwrites \
             one. Choose another with --store, or stop its clients and run `meridian keyspace drop {name}`"
        )))
    }

    async fn write(&self, import: Import, sender: &Sender) -> Result<v1::ImportEtcdReply, Error> {
        self.check_importing().await?;
        let adds = import.keys.iter().any(|key| key.version > 0);
        self.node.quotas().admit(sender.who().user, &[Demand { keyspace: self.name, requests: 1, adds }])?;
        let state = self.stores.store(self.name).import(import, self.deadline).await?;
        Ok(reply_of(&state, state.is_applied))
    }

    async fn end(&self, fencing_token: u64) -> Result<v1::ImportEtcdReply, Error> {
        self.check_importing().await?;
        let state = self.look().await?;
        let is_applied = state.fencing_token == fencing_token;
        if is_applied {
            self.mark(None).await?;
        }
        Ok(reply_of(&state, is_applied))
    }

    /// The state of the store after all writes so far.
    async fn look(&self) -> Result<Imported, Error> {
        self.stores.store(self.name).import(Import::default(), self.deadline).await
    }

    /// Closes the store for an import from this source, or opens it.
    async fn mark(&self, source: Option<ImportSource>) -> Result<(), Error> {
        let marking = source.map(|source| Marking::Lacks(Incomplete::imported(source)));
        let command = Command::MarkKeyspace(MarkKeyspace { name: self.name.to_owned(), marking });
        change_policies(self.node, &command, self.deadline).await.map(drop)
    }

    /// The source of the import that has closed the store. Fails if something else has closed it.
    fn source_in<'m>(&self, map: &'m Map) -> Result<Option<&'m ImportSource>, Error> {
        let name = self.name;
        let Some((_, mark)) = map.policies().incomplete().find(|(marked, _)| *marked == name) else { return Ok(None) };
        let instead = format!("Choose another store with --store, or run `meridian keyspace drop {name}`");
        match &mark.import {
            Some(source) if source.cluster_id == self.cluster_id => Ok(Some(source)),
            Some(source) => Err(refusal(format!(
                "the store {name} is being imported from another etcd, with the cluster id {:x}; this one has {:x}. {instead}",
                source.cluster_id, self.cluster_id
            ))),
            None => Err(refusal(format!("the store {name} lacks keys, because {}. {instead}", mark.cause()))),
        }
    }

    /// Checks that this import may write the store. Waits a little, because another node may have just begun it.
    async fn check_importing(&self) -> Result<(), Error> {
        let has_begun = |source: Option<&ImportSource>| source.is_some_and(|source| source.revision > 0);
        let map = map_where(self.node, self.deadline, |map| self.source_in(map).map_or(true, has_begun)).await;
        if has_begun(self.source_in(&map)?) {
            return Ok(());
        }
        let name = self.name;
        Err(refusal(format!("the store {name} is not being imported any more: it was opened or dropped")))
    }
}

/// Leaves half of the time for the steps that follow.
fn halfway_to(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}

fn refusal(message: String) -> Error {
    Error::field("keyspace", message)
}

fn import_of(batch: v1::ImportEtcdBatch, fencing_token: u64) -> Import {
    let key_of = |v1::ImportEtcdKey { key, create_revision, mod_revision, version, value, lease }| pb::KeyValue {
        key,
        create_revision,
        mod_revision,
        version,
        value,
        lease,
    };
    Import {
        fencing_token: Some(fencing_token),
        keys: batch.keys.into_iter().map(key_of).collect(),
        leases: batch.leases.map(|v1::ImportEtcdLeases { first, last, ttls }| LeaseRange { first, last, ttls }),
        revision: batch.revision,
    }
}

fn reply_of(state: &Imported, is_applied: bool) -> v1::ImportEtcdReply {
    v1::ImportEtcdReply {
        is_applied,
        fencing_token: state.fencing_token,
        revision: state.header.map_or(0, |header| header.revision),
        keys: state.keys,
        leases: state.leases,
    }
}
