//! Reads the segments of a running log from the disk, and verifies all that a start would: also the frames that nobody needs.
//!
//! A scrub keeps no segment from being recycled. So a segment counts as damaged only if it is still needed after the read.

use super::{
    catalog::Catalog,
    frame::{self, END_BYTES, HEAD_BYTES, Item},
    scan::Scan,
};
use crate::{LogCursor, is_damage, source::Source};
use parking_lot::Mutex;
use std::{io, path::Path};

/// Bytes of one step.
const STEP_BYTES: u64 = if cfg!(test) { 150 } else { 1_000_000 };

/// See [`LogEngine::scrub`](crate::LogEngine::scrub).
pub(super) fn step(dir: &Path, catalog: &Mutex<Catalog>, cursor: &mut LogCursor) -> io::Result<Option<u64>> {
    let written = catalog.lock().written;
    let oldest = catalog.lock().oldest;
    let (last, end) = *cursor.end.get_or_insert((written.segment, written.offset));
    if cursor.segment < oldest {
        cursor.segment = oldest;
        cursor.frame = None;
    }
    let segment = cursor.segment;
    if segment > last {
        return Ok(None);
    }
    let end = if segment == last { end } else { u64::MAX };
    let read = read_frames(dir, cursor, end);
    if cursor.frame.is_none() {
        cursor.segment += 1;
    }
    let mut catalog = catalog.lock();
    match read {
        Ok(bytes) => return Ok(Some(bytes)),
        Err(_) if segment < catalog.oldest => {}
        Err(error) if is_damage(&error) => catalog.note_damage(segment, &error, None),
        Err(error) => return Err(error),
    }
    Ok(Some(STEP_BYTES))
}

/// Verifies the next frames before `end`, and returns their bytes. The cursor keeps a frame only if more of the segment can be read.
fn read_frames(dir: &Path, cursor: &mut LogCursor, end: u64) -> io::Result<u64> {
    let next = cursor.frame.take();
    let mut scan = Scan::open_with(dir, cursor.segment, Source::direct)?;
    let path = scan.path.clone();
    let damaged = |offset: u64, why: &str| {
        io::Error::new(io::ErrorKind::InvalidData, format!("{}: damaged at offset {offset}: {why}", path.display()))
    };
    // Otherwise each step would read a whole window for the head.
    let len = std::mem::replace(&mut scan.len, HEAD_BYTES as u64);
    let head = scan.head()?.map_err(|why| damaged(0, &why))?;
    scan.len = len.min(end);
    if head.segment != cursor.segment {
        return Err(damaged(0, "it has the head of another segment"));
    }
    let (start, mut number) = next.unwrap_or((HEAD_BYTES as u64, head.first));
    let mut offset = start;
    while offset < end {
        if offset - start >= STEP_BYTES {
            cursor.frame = Some((offset, number));
            break;
        }
        let (_, frame) = scan.frame(head.id, number, offset)?.ok_or_else(|| damaged(offset, "frame checksum"))?;
        offset += frame.len() as u64;
        number += 1;
        if ends_segment(frame) {
            break;
        }
    }
    Ok(offset - start)
}

fn ends_segment(frame: &[u8]) -> bool {
    frame.len() as u64 == END_BYTES && matches!(frame::items(&frame[HEAD_BYTES..]).as_deref(), Some([(Item::End, _)]))
}
