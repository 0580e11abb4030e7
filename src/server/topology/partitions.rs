//! Divides lists of partitions into several messages.
//!
//! A partition takes about 100 bytes, plus its two bounds, which are keys. So a few thousand partitions can be too
//! large for one message.
//!
//! A page token holds the id of a keyspace (8 bytes) and a position in it. The next page begins with the partition that
//! contains this position, so a token stays valid when partitions are split or merged.

use bytes::Bytes;
use meridian_base::error::{Error, ErrorKind};
use meridian_client::query::ANSWER_BYTES_MAX;
use meridian_proto::v1;
use prost::Message;

/// Most bytes of partitions in one part of an update. The rest of the message is for keyspaces and nodes.
pub(crate) const PART_BYTES_MAX: usize = 2 << 20;
/// Most bytes of a list in one answer. The client library accepts 16 MiB.
const WHOLE_BYTES_MAX: usize = 15 << 20;

/// Adds all of these partitions to a reply, or one page of them.
pub(crate) fn list(
    mut reply: v1::ListPartitionsReply,
    partitions: impl Iterator<Item = v1::Partition>,
    page_partitions: u32,
    page_token: &Bytes,
) -> Result<v1::ListPartitionsReply, Error> {
    if page_partitions == 0 {
        reply.partitions = partitions.collect();
        return check_whole(reply);
    }
    let from = position_of(page_token)?;
    let mut bytes = reply.encoded_len();
    for partition in partitions.filter(|partition| !from.as_ref().is_some_and(|from| is_before(partition, from))) {
        bytes += partition.encoded_len() + 8;
        let is_full = reply.partitions.len() == page_partitions as usize || bytes as u64 > ANSWER_BYTES_MAX / 2;
        if is_full && !reply.partitions.is_empty() {
            reply.next_page_token = [partition.keyspace.to_be_bytes().as_slice(), &partition.start].concat().into();
            break;
        }
        reply.partitions.push(partition);
    }
    Ok(reply)
}

/// Checks that clients accept an answer of this size.
pub(crate) fn check_whole<M: Message>(reply: M) -> Result<M, Error> {
    let bytes = reply.encoded_len();
    if bytes <= WHOLE_BYTES_MAX {
        return Ok(reply);
    }
    let message = format!(
        "the list has {bytes} bytes, and {WHOLE_BYTES_MAX} is the limit of one answer: call ListPartitions with \
         `page_partitions`"
    );
    Err(Error::new(ErrorKind::BatchTooLarge, message).with("limit", WHOLE_BYTES_MAX).in_field("page_partitions"))
}

/// The keyspace and the position that a page token holds. `None`: the token is empty, so the list begins.
fn position_of(token: &Bytes) -> Result<Option<(u64, Bytes)>, Error> {
    if token.is_empty() {
        return Ok(None);
    }
    let Some((keyspace, _)) = token.split_first_chunk() else {
        let message = "the page token is too short; begin again without it";
        return Err(Error::new(ErrorKind::PageTokenInvalid, message).in_field("page_token"));
    };
    Ok(Some((u64::from_be_bytes(*keyspace), token.slice(keyspace.len()..))))
}

fn is_before(partition: &v1::Partition, (keyspace, position): &(u64, Bytes)) -> bool {
    let ends_before = !partition.end.is_empty() && partition.end <= *position;
    partition.keyspace < *keyspace || partition.keyspace == *keyspace && ends_before
}

/// Divides an update of the map into messages, each with up to `bytes_max` bytes of partitions or of leaders.
pub(crate) fn parts_of(mut update: v1::TopologyUpdate, bytes_max: usize) -> Vec<v1::TopologyUpdate> {
    if bytes_max == usize::MAX || update.encoded_len() <= bytes_max {
        return vec![update];
    }
    let partitions = chunks(std::mem::take(&mut update.partitions), bytes_max);
    let leaders = chunks(std::mem::take(&mut update.leaders), bytes_max);
    let (map_version, cluster_id) = (update.map_version, update.cluster_id.clone());
    let next = || v1::TopologyUpdate { map_version, cluster_id: cluster_id.clone(), ..Default::default() };
    let mut parts = vec![update];
    parts.extend(partitions.into_iter().map(|partitions| v1::TopologyUpdate { partitions, ..next() }));
    parts.extend(leaders.into_iter().map(|leaders| v1::TopologyUpdate { leaders, ..next() }));
    let last = parts.len() - 1;
    parts[..last].iter_mut().for_each(|part| part.more = true);
    parts
}

/// Divides a list into lists with up to `bytes_max` bytes. A larger item gets a list of its own.
fn chunks<M: Message>(list: Vec<M>, bytes_max: usize) -> Vec<Vec<M>> {
    let (mut parts, mut bytes) = (Vec::<Vec<M>>::new(), 0);
    for item in list {
        bytes += item.encoded_len() + 8;
        match parts.last_mut().filter(|_| bytes <= bytes_max) {
            Some(part) => part.push(item),
            None => {
                bytes = item.encoded_len() + 8;
                parts.push(vec![item]);
            }
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Partitions of two keyspaces, whose bounds are long keys.
    fn partitions() -> Vec<v1::Partition> {
        let bound = |n: u64| if n.is_multiple_of(50) { Bytes::new() } else { Bytes::from(format!("{n:04000}")) };
        let partition =
            |n| v1::Partition { id: n, keyspace: n / 50, start: bound(n), end: bound(n + 1), ..Default::default() };
        (0..100).map(partition).collect()
    }

    #[test]
    fn pages_hold_every_partition_once() {
        let all = partitions();
        for (page_partitions, pages) in [(7, 15), (1_000, 1)] {
            let (mut listed, mut token, mut count) = (Vec::new(), Bytes::new(), 0);
            loop {
                let reply = v1::ListPartitionsReply::default();
                let reply = list(reply, all.iter().cloned(), page_partitions, &token).unwrap();
                (listed, count) = ([listed, reply.partitions].concat(), count + 1);
                token = reply.next_page_token;
                if token.is_empty() {
                    break;
                }
            }
            assert_eq!((&listed, count), (&all, pages));
        }
        let short = list(v1::ListPartitionsReply::default(), all.into_iter(), 1, &"no".into()).unwrap_err();
        assert_eq!(short.kind(), ErrorKind::PageTokenInvalid);
    }

    #[test]
    fn the_parts_of_an_update_are_the_whole() {
        let leaders = (0..100).map(|partition| v1::RouteHint { partition, ..Default::default() }).collect();
        let update = v1::TopologyUpdate {
            map_version: 9,
            full: true,
            partitions: partitions(),
            partitions_removed: vec![1, 2],
            leaders,
            ..Default::default()
        };
        let parts = parts_of(update.clone(), 100_000);
        assert!(parts.len() > 8 && parts.iter().all(|part| part.encoded_len() <= 101_000));
        let more: Vec<bool> = parts.iter().map(|part| part.more).collect();
        assert_eq!(more, [vec![true; parts.len() - 1], vec![false]].concat());
        let whole = v1::TopologyUpdate {
            partitions: parts.iter().flat_map(|part| part.partitions.clone()).collect(),
            leaders: parts.iter().flat_map(|part| part.leaders.clone()).collect(),
            more: false,
            ..parts[0].clone()
        };
        assert_eq!(whole, update);
        assert_eq!(parts_of(update.clone(), usize::MAX), [update]);
    }
}
