//! Answers the requests of a backup from the data directories of stopped nodes.

use super::topology::keyspace_to_pb;
use bytes::BytesMut;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyspaceId, Span, Version, version_at},
};
use meridian_env::{Clock as _, SystemClock};
use meridian_kv::{self as kv, ScanSpec};
use meridian_node::{identity::DataDir, stopped::Stopped};
use meridian_placement::Map;
use meridian_proto::{
    op::{Answer, Op},
    rows, v1,
};
use meridian_service::convert;
use std::{collections::BTreeMap, path::PathBuf};

/// Most bytes of keys and values in a page.
const PAGE_BYTES: u64 = 1 << 20;
/// Most partitions that are named for one keyspace.
const NAMED_MAX: usize = 10;

/// The rows of some data directories, in memory.
#[derive(Debug)]
pub struct StoppedRows {
    map: Map,
    stores: BTreeMap<KeyspaceId, kv::Store>,
    gaps: Vec<(KeyspaceId, Span)>,
    /// The positions of which rows may be missing.
    pub losses: Vec<(KeyspaceId, Span)>,
    /// The revision of each store of etcd's API that has a replica here.
    pub etcd_revisions: BTreeMap<String, u64>,
    faults: Vec<String>,
    /// The version of the last write.
    at: Version,
}

impl StoppedRows {
    /// Reads the directories of nodes of one cluster. Changes no file.
    ///
    /// # Errors
    /// `INVALID_FIELD` if a directory is in use, or is none of a node; `CORRUPT` if its map cannot be read.
    #[inline(never)]
    pub fn read(paths: &[PathBuf]) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(async move {
            let dirs: Result<Vec<_>, _> = paths.iter().map(|path| DataDir::open_existing(path)).collect();
            let dirs = dirs.map_err(|error| Error::field("data", error.to_string()))?;
            Stopped::read(&Vec::from_iter(&dirs)).await.map(Self::of)
        })
    }

    pub(super) fn of(Stopped { map, mut pieces, gaps, losses, faults, .. }: Stopped) -> Self {
        kv::end_transactions(
            &mut pieces.iter_mut().map(|piece| (piece.keyspace, &mut piece.store)).collect::<Vec<_>>(),
        );
        let at = pieces.iter().map(|piece| piece.store.last_version()).max().filter(|at| *at > 0);
        let empty = |layout| kv::Store::new(kv::StoreConfig { layout, span: Span::all(), limits: Default::default() });
        let mut stores: BTreeMap<_, _> =
            map.keyspaces().values().map(|found| (found.id, empty(found.layout))).collect();
        let noted = map.etcd_stores().map(|(name, _)| (name.to_owned(), map.policies().noted_revision(name)));
        let mut etcd_revisions: BTreeMap<_, _> = noted.collect();
        for piece in pieces {
            if let Some(view) = piece.store.etcd() {
                let revision = etcd_revisions.entry(map.keyspaces()[&piece.keyspace].name.clone()).or_default();
                *revision = view.revision().unsigned_abs().max(*revision);
            }
            let before = stores.remove(&piece.keyspace).expect("each piece belongs to a keyspace of the map");
            stores.insert(piece.keyspace, before.with_rows_of(piece.store));
        }

        let at = at.unwrap_or_else(|| version_at(SystemClock.wall_ms()));
        Self { map, stores, gaps, losses, etcd_revisions, faults, at }
    }

    /// The newest map in the directories.
    #[must_use]
    pub const fn map(&self) -> &Map {
        &self.map
    }

    /// The keyspaces, ordered by name.
    #[must_use]
    pub fn keyspaces(&self) -> Vec<v1::Keyspace> {
        let visible = self.map.keyspaces().values().filter(|keyspace| !keyspace.is_internal());
        let mut all: Vec<_> = visible.map(|keyspace| keyspace_to_pb(keyspace, &self.map)).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// The users.
    #[must_use]
    pub fn users(&self) -> v1::ListUsersReply {
        super::admin::users::list(&self.map)
    }

    /// What is damaged, and what is missing of these keyspaces, a sentence each. No names stand for all keyspaces.
    #[must_use]
    pub fn missing(&self, keyspaces: &[String]) -> Vec<String> {
        let is_wanted = |id| keyspaces.is_empty() || keyspaces.contains(&self.map.keyspaces()[id].name);
        let gaps: Vec<_> = self.gaps.iter().filter(|(id, _)| is_wanted(id)).cloned().collect();
        let gaps = gap_names(&self.map, &gaps).into_iter().map(|gap| format!("there is no replica of {gap}"));
        self.faults.iter().cloned().chain(gaps).collect()
    }

    /// Answers an operation of a backup. The time of the cluster is that of its last write.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`; `INTERNAL` for operations that backups do not use.
    pub fn execute(&self, op: &Op) -> Result<Answer, Error> {
        let store = || {
            let keyspace = self.map.keyspace_by_name(op.keyspace());
            keyspace
                .map(|found| &self.stores[&found.id])
                .ok_or_else(|| meridian_service::executor::keyspace_unknown(op.keyspace()))
        };
        Ok(match op {
            Op::OpenSession(_) => Answer::OpenSession(v1::OpenSessionReply { opened: self.at, ..Default::default() }),
            Op::Snapshot(_) => Answer::Snapshot(v1::SnapshotReply { at: self.at, one_moment: true }),
            Op::Count(_) => Answer::Count(v1::CountReply { count: store()?.rows(), ..Default::default() }),
            Op::Scan(scan) => Answer::Scan(page(store()?, scan)?),
            _ => return Err(Error::new(ErrorKind::Internal, "a data directory answers only the requests of a backup")),
        })
    }
}

/// Reads a page. Its token is its first key. It lists all keys, so it is also right as a difference to an earlier time.
fn page(store: &kv::Store, scan: &v1::ScanRequest) -> Result<v1::ScanReply, Error> {
    let (span, rows_max) = (Span::new(scan.page_token.clone(), None), scan.page_rows.into());
    let spec = ScanSpec {
        span,
        tokens: None,
        reverse: false,
        rows_max,
        bytes_max: PAGE_BYTES,
        keys_only: false,
        count_only: false,
    };
    let mut memory = BytesMut::new();
    let mut packer = rows::Packer::new(&mut memory, PAGE_BYTES as usize);
    let page = store.scan(&spec, |row| packer.push(row.encoded_fields()))?;
    let covered = convert::covered_to_pb(&page.covered, None);
    Ok(v1::ScanReply {
        packed_rows: packer.finish(),
        next_page_token: page.covered.end.unwrap_or_default(),
        listed: vec![covered.clone()],
        covered: Some(covered),
        ..Default::default()
    })
}

/// Names the partitions with these positions, for each keyspace that users see: "p3, p4 of the keyspace orders".
pub(super) fn gap_names(map: &Map, gaps: &[(KeyspaceId, Span)]) -> Vec<String> {
    let mut partitions = BTreeMap::<&str, Vec<String>>::new();
    for (id, span) in gaps.iter().filter(|(id, _)| !map.keyspaces()[id].is_internal()) {
        let named = partitions.entry(&map.keyspaces()[id].name).or_default();
        named.extend(map.overlapping(*id, span).map(|partition| partition.id.to_string()));
    }
    let name = |(keyspace, ids): (&str, Vec<String>)| {
        let more = if ids.len() > NAMED_MAX { format!(" and {} more", ids.len() - NAMED_MAX) } else { String::new() };
        format!("{}{more} of the keyspace {keyspace}", ids[..ids.len().min(NAMED_MAX)].join(", "))
    };
    partitions.into_iter().map(name).collect()
}
