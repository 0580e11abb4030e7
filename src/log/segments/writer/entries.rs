//! Reads entries from the disk again.

use super::{
    super::{
        frame::{self, Change, FrameHead, HEAD_BYTES, Item},
        read::{corrupt, path_of},
    },
    ReplicaKey, Writer,
};
use bytes::Bytes;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
};

impl Writer {
    /// See [`LogEngine::read`](crate::LogEngine::read).
    pub(super) fn read_entries(
        &self,
        key: ReplicaKey,
        indexes: Range<u64>,
        bytes_max: usize,
    ) -> io::Result<Vec<Bytes>> {
        let (mut read, mut bytes) = (Vec::new(), 0);
        let Some(replica) = self.replicas.get(&key) else { return Ok(read) };
        for (run, location) in replica.runs_from(indexes.start).take_while(|(run, _)| run.start < indexes.end) {
            let next = indexes.start + read.len() as u64;
            let wanted = next..run.end.min(indexes.end);
            if wanted.is_empty() || !run.contains(&next) {
                continue;
            }
            let (segment, _) = self.files.segments.iter().rev().find(|(_, first)| **first <= location.frame).unzip();
            let path = path_of(&self.files.dir, segment.copied().unwrap_or_default());
            let damaged =
                |why| corrupt(&self.files.dir, format!("{} at offset {}: {why}", path.display(), location.offset));
            let payload = read_frame(&File::open(&path)?, self.files.id, (location.frame, location.offset))?;
            let entries = payload.as_deref().and_then(|payload| entries_of(payload, &BTreeSet::from([key])));
            let entries = entries.ok_or_else(|| damaged("a frame can no longer be read"))?;
            for index in wanted {
                let entry = entries.get(&(key, index)).ok_or_else(|| damaged("entries are missing"))?;
                bytes += entry.len();
                if !read.is_empty() && bytes > bytes_max {
                    return Ok(read);
                }
                read.push(Bytes::copy_from_slice(entry));
            }
        }
        Ok(read)
    }
}

/// Reads the payload of a frame. `None` if the frame is damaged.
pub(super) fn read_frame(file: &File, id: u64, (number, offset): (u64, u64)) -> io::Result<Option<Vec<u8>>> {
    let mut frame = vec![0; HEAD_BYTES];
    file.read_exact_at(&mut frame, offset)?;
    let rest = file.metadata()?.len() - offset;
    let Some(head) = FrameHead::decode(id, &frame).filter(|head| head.number == number && head.len < rest) else {
        return Ok(None);
    };
    frame.resize(HEAD_BYTES + usize::try_from(head.len).map_err(io::Error::other)?, 0);
    file.read_exact_at(&mut frame[HEAD_BYTES..], offset + HEAD_BYTES as u64)?;
    Ok(head.payload(&frame).map(<[u8]>::to_vec))
}

/// The entries in a payload that belong to the given replicas, by replica and index.
pub(super) fn entries_of<'a>(
    payload: &'a [u8],
    keys: &BTreeSet<ReplicaKey>,
) -> Option<BTreeMap<(ReplicaKey, u64), &'a [u8]>> {
    let mut found = BTreeMap::new();
    for item in frame::items(payload)? {
        // An entry that was truncated and appended again within the payload comes twice. The later one replaces the
        // first.
        if let Item::Record(key, Change::Append { first, entries }) = item
            && keys.contains(&key)
        {
            found.extend((first..).zip(entries).map(|(index, entry)| ((key, index), entry)));
        }
    }
    Some(found)
}
