//! Follows the leaders of an election, also through an outage.

use super::caller::{Caller, Events, Outage, next_events, watch};
use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use meridian_etcd::{
    Fault, Method, candidates,
    pb::{self, event::EventType},
};
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

/// Answers `Observe`: the leader now, and then each new leader and each new value.
pub fn observe(
    caller: Arc<dyn Caller>,
    asked: &pb::LeaderRequest,
) -> BoxStream<'static, Result<pb::LeaderResponse, Fault>> {
    let range = candidates(&asked.name);
    let observer =
        Observer { caller, range, events: None, known: BTreeMap::new(), told: None, outbox: VecDeque::new() };
    let leaders =
        stream::try_unfold(observer, |mut observer| async move { Ok(Some((observer.next().await?, observer))) });
    leaders.map_err(Fault::in_election).boxed()
}

struct Observer {
    caller: Arc<dyn Caller>,
    range: pb::RangeRequest,
    events: Option<Events>,
    /// The candidates, by their keys.
    known: BTreeMap<Bytes, pb::KeyValue>,
    told: Option<pb::KeyValue>,
    outbox: VecDeque<pb::LeaderResponse>,
}

impl Observer {
    async fn next(&mut self) -> Result<pb::LeaderResponse, Fault> {
        let mut outage = Outage::default();
        loop {
            if let Some(message) = self.outbox.pop_front() {
                return Ok(message);
            }
            let Some(events) = &mut self.events else {
                match self.read().await {
                    Ok(()) => outage = Outage::default(),
                    Err(fault) if fault == Fault::NO_LEADER && self.caller.requires_leader() => return Err(fault),
                    Err(fault) => outage.endure(fault).await?,
                }
                continue;
            };
            match next_events(events).await {
                Some(reply) => self.apply(&reply),
                None => self.events = None,
            }
        }
    }

    /// Reads the candidates, and watches them from there on.
    async fn read(&mut self) -> Result<(), Fault> {
        let pb::RangeResponse { header, kvs, .. } = self.caller.ask(Method::Range, &self.range).await?;
        self.known = kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        self.tell(header);
        let all = vec![(self.range.key.clone(), self.range.range_end.clone())];
        self.events = Some(watch(&self.caller, all, header).await?);
        Ok(())
    }

    fn apply(&mut self, reply: &pb::WatchResponse) {
        let revision = |event: &pb::Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        for together in reply.events.chunk_by(|a, b| revision(a) == revision(b)) {
            for (kind, kv) in together.iter().filter_map(|event| Some((event.r#type(), event.kv.clone()?))) {
                match kind {
                    EventType::Put => self.known.insert(kv.key.clone(), kv),
                    EventType::Delete => self.known.remove(&kv.key),
                };
            }
            self.tell(reply.header);
        }
    }

    fn tell(&mut self, header: Option<pb::ResponseHeader>) {
        let leader = self.known.values().min_by_key(|kv| kv.create_revision);
        if leader.is_some() && leader != self.told.as_ref() {
            self.told = leader.cloned();
            self.outbox.push_back(pb::LeaderResponse { header, kv: self.told.clone() });
        }
    }
}
