//! Meridian's parsers, for the fuzzer. Whatever bytes they get, they must not panic or use much memory.
//!
//! `fuzzer.rs` runs each parser with a coverage-guided fuzzer, and `main.rs` with randomly changed examples.

use bytes::{Buf as _, Bytes};
use meridian::{
    cli::{
        files::rows::{ReadOptions, RecordFormat, RowReader},
        text::{self, KeyText},
    },
    client::{fuzz as client, token::SessionToken},
    key::{KeyKind, Layout, NodeId, Span, Version},
    kv::{Entry, Reshape, Restore, SessionLimits, Store, StoreConfig},
    log::segments::fuzz as segments,
    placement::{Map, State},
    proto::{batch, op, plain, rows, v1},
    raft::fuzz as raft,
    transport::tcp::fuzz as frames,
};
use prost::Message as _;
use std::path::Path;

/// Runs a parser with `data` as its input. `dir` is an empty directory, for parsers that read files.
///
/// # Panics
/// When the parser has a bug, or there is no parser of this name.
pub(crate) fn run(name: &str, dir: &Path, data: &[u8]) {
    match name {
        "pipeline" => pipeline(data),
        "frames" => frames::frames(data),
        "raft" => raft::message(data),
        "commands" => commands(data),
        "snapshots" => snapshots(data),
        "segments" => segments::segment(dir, data),
        "driver" => driver(data),
        "tokens" => tokens(data),
        "rows" => text_rows(data),
        "authority" => meridian::server::fuzz_authority(data),
        _ => panic!("there is no parser {name}"),
    }
}

/// Messages of clients. The fast parsers must give the same result as prost.
fn pipeline(data: &[u8]) {
    let bytes = Bytes::copy_from_slice(data);
    // The message in one buffer, and in two, since a message can consist of several buffers.
    let middle = data.first().map_or(0, |first| usize::from(*first).min(data.len()));
    for pieces in [vec![bytes.clone()], vec![bytes.slice(..middle), bytes.slice(middle..)]] {
        for part in batch::Requests::of_pieces(pieces.clone()).parts().map_while(Result::ok) {
            let slow = batch::read::<op::Request>(again(&part));
            assert_eq!(plain::read_request(part).ok(), slow.ok());
        }
        for part in batch::Replies::of_pieces(pieces).parts().map_while(Result::ok) {
            let slow = batch::read::<op::Reply>(again(&part));
            let _id = batch::reply_id(&part);
            assert_eq!(plain::read_reply(part).ok(), slow.ok());
        }
    }
    if let Ok(quick) = rows::unpack(&bytes) {
        assert_eq!(Ok(quick), v1::PackedRows::decode(bytes).map(|packed| packed.rows));
    }
}

fn again(part: &batch::Part) -> batch::Part {
    part.first_ref().clone().chain(part.last_ref().clone())
}

/// Entries of a partition's log.
fn commands(data: &[u8]) {
    // No leader gives a stamp from the last years of the versions, and a store ends when they are used up.
    const STAMP_MAX: Version = Version::MAX / 2;
    let bytes = Bytes::copy_from_slice(data);
    if let Ok(entry) = Entry::decode(&bytes)
        && entry.stamp() <= STAMP_MAX
    {
        let mut store = Store::new(StoreConfig {
            layout: Layout::Ordered,
            span: Span::new(Bytes::new(), None),
            limits: SessionLimits::default(),
        });
        let _replies = store.apply(1, &entry);
    }
    if let Ok(Some(reshape)) = Reshape::decode(&bytes) {
        assert_eq!(Reshape::decode(&reshape.encode()), Ok(Some(reshape)));
    }
}

/// Snapshots of a partition. The input is a list of frames, each after its length in two bytes. Correct checksums are
/// added here, since a fuzzer would not find them.
fn snapshots(mut data: &[u8]) {
    let (mut restore, mut crc) = (Restore::new(), 0);
    while let Some((length, rest)) = data.split_first_chunk::<2>() {
        let (body, rest) = rest.split_at(rest.len().min(u16::from_le_bytes(*length).into()));
        let mut frame = (body.len() as u32).to_le_bytes().to_vec();
        frame.extend_from_slice(body);
        let mut hasher = crc32fast::Hasher::new_with_initial(crc);
        hasher.update(&frame);
        crc = hasher.finalize();
        frame.extend_from_slice(&crc.to_le_bytes());
        if restore.feed(&frame).is_err() {
            return;
        }
        data = rest;
    }
    let _whole = restore.finish();
}

/// State and map of the placement driver.
fn driver(data: &[u8]) {
    if let Ok(map) = Map::decode(data) {
        let _ = map.node(NodeId(1));
    }
    let _state = State::decode(data);
}

/// Tokens that clients send back.
fn tokens(data: &[u8]) {
    client::page(data);
    if let Ok(token) = SessionToken::decode(Bytes::copy_from_slice(data)) {
        assert_eq!(SessionToken::decode(token.encode()).map(|token| token.encode()), Ok(token.encode()));
    }
}

/// Text files with rows, and keys as text. The first byte of the input chooses the format.
fn text_rows(data: &[u8]) {
    let Some((form, text)) = data.split_first() else { return };
    let format = [None, Some(RecordFormat::Jsonl), Some(RecordFormat::Csv), Some(RecordFormat::Json)];
    let format = format[usize::from(form & 1 | form >> 3 & 2)];
    let kind = if form & 2 == 0 { KeyKind::Bytes } else { KeyKind::Integer { max: u64::MAX } };
    let options = ReadOptions { format, raw: form & 4 != 0, quoted: form & 8 != 0, ..ReadOptions::default() };
    let keys = KeyText::new(kind);
    if let Ok(mut reader) = RowReader::open(std::io::Cursor::new(text.to_vec()), keys, &options) {
        while matches!(reader.next_row(), Ok(Some(_))) {}
    }
    let _ = (keys.parse(text), keys.parse_end(text, false));
    assert_eq!(text::from_tsv(text::to_tsv(text).as_bytes()).as_deref(), Ok(text));
    assert_eq!(text::from_json(&text::to_json(text)).as_deref(), Ok(text));
}
