//! Commands about keyspaces: create, alter and drop.

use super::{ChangedIds, State, check_room};
use crate::{
    command::{Answer, CreateKeyspace, Field, Refusal, Reply},
    leader_zones, limits,
    map::{Keyspace, LEASES_KEYSPACE, is_etcd_store},
    partition::{Partition, Phase},
    ring::{Placer, Ring},
};
use meridian_base::key::{DRIVER, Epoch, KeyKind, KeyspaceId, Layout, NodeId, Replica, Span};
use meridian_base::words::counted;
use std::collections::{BTreeMap, BTreeSet};

impl State {
    pub(super) fn create_keyspace(
        &mut self,
        request: CreateKeyspace,
        zones: &[String],
        change: &mut ChangedIds,
    ) -> Answer {
        let CreateKeyspace { name, kind, layout, replicas, split_points, avoid } = request;
        if name != LEASES_KEYSPACE || !self.rules().may_create_leases {
            self.rules().check_name(&name)?;
        }
        let replicas = limits::replicas(replicas, self.replicas_default)?;
        let spans = limits::spans(kind, layout, &split_points)?;
        if is_etcd_store(&name) && (kind, layout, spans.len()) != (KeyKind::Bytes, Layout::Ordered, 1) {
            return Err(Refusal::NameInvalid(format!(
                "{name} is for etcd's API: it has one ordered partition with byte keys"
            )));
        }
        if let Some(existing) = self.map.keyspace_by_name(&name) {
            return self.existing_keyspace(existing, (kind, layout, replicas), zones, spans.len());
        }
        leader_zones::check(&self.map, zones)?;
        if !self.map.nodes().values().any(|node| node.standing.takes_replicas()) {
            return Err(Refusal::NoNodeForReplicas);
        }
        let (keyspaces, partitions) = (self.map.keyspaces().len(), self.map.partition_table().len());
        let most = self.rules().keyspaces_max;
        check_room("keyspaces", keyspaces < most, most)?;
        check_room("partitions", partitions + spans.len() <= limits::PARTITIONS_MAX, limits::PARTITIONS_MAX)?;
        self.limit_store(&name, limits::STORE_QUOTA_BYTES, change);
        self.assign_store_name(&name, change);
        let keyspace = self.add_keyspace(name, kind, layout, replicas, &spans, &avoid, zones, change);
        let got = self.map.partitions_of(keyspace.id).map(|p| p.members.len()).min().unwrap_or(0);
        let mut warnings = Vec::new();
        if got < replicas as usize {
            warnings.push(format!(
                "{replicas} replicas are wanted and the cluster has {} for them: the missing ones are added as \
                 nodes join",
                counted(got, "node")
            ));
        }
        Ok(Reply::KeyspaceCreated { keyspace, partitions: spans.len() as u64, created: true, warnings })
    }

    fn existing_keyspace(
        &self,
        existing: &Keyspace,
        asked: (KeyKind, Layout, u32),
        zones: &[String],
        partitions: usize,
    ) -> Answer {
        let (kind, layout, replicas) = asked;
        let mut differs = Vec::new();
        if existing.kind != kind {
            differs.push(format!("keys are {:?}, not {kind:?}", existing.kind));
        }
        if existing.layout != layout {
            differs.push(format!("layout is {:?}, not {layout:?}", existing.layout));
        }
        if existing.replicas != replicas {
            differs.push(format!("replicas are {}, not {replicas}", existing.replicas));
        }
        // A program that creates its keyspace at every start, without zones, must go on working after they were set.
        let has = self.map.leader_zones(existing.id);
        if !zones.is_empty() && has.names() != zones {
            let has = if has.is_empty() { "anywhere".to_owned() } else { format!("in {has}") };
            differs.push(format!("leaders are {has}, not in {}", zones.join(",")));
        }
        if !differs.is_empty() {
            return Err(Refusal::KeyspaceExists { name: existing.name.clone(), differs: differs.join("; ") });
        }
        // The number of partitions is not a setting to compare: partitions are split and merged over time.
        let now = self.map.partitions_of(existing.id).count();
        let mut warnings = Vec::new();
        if now != partitions {
            warnings.push(format!("it exists with {}; it was not split into {partitions}", counted(now, "partition")));
        }
        Ok(Reply::KeyspaceCreated { keyspace: existing.clone(), partitions: now as u64, created: false, warnings })
    }

    /// Adds a keyspace and places its partitions on the ring. The caller has checked everything.
    #[expect(clippy::too_many_arguments, reason = "the fields of a keyspace, resolved")]
    pub(super) fn add_keyspace(
        &mut self,
        name: String,
        kind: KeyKind,
        layout: Layout,
        replicas: u32,
        spans: &[Span],
        avoid: &BTreeSet<NodeId>,
        zones: &[String],
        change: &mut ChangedIds,
    ) -> Keyspace {
        let id = KeyspaceId(self.next.keyspace);
        self.next.keyspace += 1;
        let mut placer = self.placer(avoid, Some((replicas, spans.len() as u64)));
        let mut partitions = Vec::with_capacity(spans.len());
        for span in spans {
            let partition = self.fresh_partition();
            let nodes = placer.extend_in(id, partition, &[], replicas, zones);
            let members: Vec<Replica> = nodes.into_iter().map(|node| self.fresh_replica(node)).collect();
            change.partitions.insert(partition);
            partitions.push(Partition {
                id: partition,
                keyspace: id,
                span: span.clone(),
                epoch: Epoch { bounds: 1, members: 0 },
                initializer: members[0].id,
                target: members.clone(),
                members,
                phase: Phase::Creating,
                cancelled: Vec::new(),
                initial_span: span.clone(),
                split: None,
                merge: None,
            });
        }
        self.map.put_partitions(partitions);
        self.map.set_leader_zones(id, zones);
        let keyspace = Keyspace { id, name, kind, layout, replicas };
        self.put_keyspace(keyspace.clone(), change);
        keyspace
    }

    /// A placer that has counted all replicas of the cluster.
    ///
    /// `more` announces partitions that will be placed next: their replication factor and their number. Nodes in
    /// `avoid` get no replicas, unless there are no other nodes.
    pub(crate) fn placer(&self, avoid: &BTreeSet<NodeId>, more: Option<(u32, u64)>) -> Placer {
        let mut eligible = self.map.nodes().values().filter(|node| node.standing.takes_replicas());
        let all_avoided = eligible.all(|node| avoid.contains(&node.id));
        let none = BTreeSet::new();
        let ring = Ring::new(self.map.nodes().values(), if all_avoided { &none } else { avoid });
        let mut demand: BTreeMap<u32, u64> = more.into_iter().collect();
        let placed = || self.map.partition_table().values().filter(|partition| partition.id != DRIVER);
        for partition in placed() {
            *demand.entry(self.map.keyspaces()[&partition.keyspace].replicas).or_default() += 1;
        }
        let mut placer = Placer::new(ring, &demand);
        if self.rules().places_among_partners {
            placer = placer.among_partners();
        }
        for partition in placed() {
            placer.occupy(partition.target.iter().map(|replica| replica.node));
        }
        placer
    }

    pub(super) fn set_history(&mut self, id: KeyspaceId, history_ms: u64, change: &mut ChangedIds) -> Reply {
        let changed = self.map.keyspaces().contains_key(&id) && self.map.history_ms(id) != history_ms;
        if changed {
            self.map.set_history_ms(id, history_ms);
            change.keyspaces.insert(id);
        }
        Reply::Reported { changed }
    }

    /// Changes only the wanted number. [`plan_members`](crate::planner::plan_members) brings the partitions to it.
    pub(super) fn set_replicas(&mut self, id: KeyspaceId, replicas: u32, change: &mut ChangedIds) -> Answer {
        limits::replicas(replicas, 0)?;
        let Some(keyspace) = self.map.keyspaces().get(&id).filter(|keyspace| !keyspace.is_internal()).cloned() else {
            return Ok(Reply::KeyspaceDropped { dropped: true });
        };
        if keyspace.replicas == replicas {
            return Ok(Reply::Reported { changed: false });
        }
        let nodes = self.map.nodes().values().filter(|node| node.standing.keeps_replicas()).count();
        if replicas > keyspace.replicas && replicas as usize > nodes {
            let why =
                format!("{replicas} replicas need {replicas} nodes, and the cluster has {nodes}; add nodes first");
            return Err(Refusal::FieldInvalid { field: Field::Replicas, why });
        }
        // The map does not have the cluster's default. Nodes and recoveries take it from this keyspace.
        if keyspace.name == limits::DEFAULT_KEYSPACE {
            self.replicas_default = replicas;
            if let Some(leases) = self.map.keyspace_by_name(LEASES_KEYSPACE).cloned() {
                self.put_keyspace(Keyspace { replicas, ..leases }, change);
            }
        }
        self.put_keyspace(Keyspace { replicas, ..keyspace }, change);
        Ok(Reply::Reported { changed: true })
    }

    /// Changes only the wanted zones. [`plan_members`](crate::planner::plan_members) brings the partitions there.
    pub(super) fn set_leader_zones(&mut self, id: KeyspaceId, zones: &[String], change: &mut ChangedIds) -> Answer {
        if self.map.keyspaces().get(&id).is_none_or(Keyspace::is_internal) {
            return Ok(Reply::KeyspaceDropped { dropped: true });
        }
        if self.map.leader_zones(id).names() == zones {
            return Ok(Reply::Reported { changed: false });
        }
        leader_zones::check(&self.map, zones)?;
        self.map.set_leader_zones(id, zones);
        change.keyspaces.insert(id);
        Ok(Reply::Reported { changed: true })
    }

    pub(super) fn drop_keyspace(&mut self, name: &str, change: &mut ChangedIds) -> Answer {
        let found = self.droppable(name)?.map(|keyspace| keyspace.id);
        self.retire_unannounced(name, change);
        found.into_iter().for_each(|keyspace| self.remove_keyspace(keyspace, change));
        self.forget_store_quota(name, change);
        Ok(Reply::KeyspaceDropped { dropped: found.is_some() })
    }

    /// The keyspace with this name, if there is one.
    pub(super) fn droppable(&self, name: &str) -> Result<Option<&Keyspace>, Refusal> {
        self.rules().check_name(name)?;
        if name == limits::DEFAULT_KEYSPACE {
            return Err(Refusal::NameInvalid(format!("keyspace \"{name}\" cannot be dropped")));
        }
        Ok(self.map.keyspace_by_name(name))
    }

    pub(super) fn remove_keyspace(&mut self, keyspace: KeyspaceId, change: &mut ChangedIds) {
        change.keyspaces.insert(keyspace);
        change.partitions.extend(self.map.partitions_of(keyspace).map(|partition| partition.id));
        for partition in &change.partitions {
            self.map.remove_partition(*partition);
        }
        let name = self.map.keyspaces()[&keyspace].name.clone();
        self.map.policies_mut().incomplete.remove(&name);
        self.map.set_leader_zones(keyspace, &[]);
        self.map.remove_keyspace(keyspace);
    }
}
