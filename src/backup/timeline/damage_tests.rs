//! Damages each file of a random chain in each way. All rows that do not need the file are read, and the rest is named.

use super::*;
use crate::{
    Loss, Rows, SavedKeyspace, Shape,
    file::FileWriter,
    manifest::Layer,
    series::{id_at, manifest_path},
};
use bytes::Bytes;
use meridian_base::key::{Span, version_at};
use meridian_client::query::range_of_span;
use meridian_proto::v1;
use proptest::{collection::vec, prelude::*};
use prost::Message as _;
use std::{fs, path::Path};

const KEYSPACES: usize = 3;
const KEYS: u8 = 16;
const ROUNDS: usize = 7;
/// The rounds that end with a backup. The first is the full one.
const BACKUPS: [usize; 3] = [0, 1, 3];
/// This round and all later ones have a file of changes.
const FIRST_FOLLOWED: usize = 2;

/// A keyspace, a key, and whether the row is put or deleted.
type Write = (usize, u8, bool);
type State = [BTreeMap<Bytes, v1::Row>; KEYSPACES];
/// A keyspace, a range of its keys, and the file that is blamed.
type Named = (String, Span, String);

fn key_of(number: u8) -> Bytes {
    format!("{number:02}").into()
}

/// The end of a round.
fn moment(round: usize) -> Moment {
    let time_ms = 1_000 * (round as u64 + 1);
    Moment { time_ms, version: version_at(time_ms - 500) + 999 }
}

fn id_of(round: usize) -> String {
    id_at(moment(round).time_ms - 100)
}

fn changes_of(round: usize) -> ChangesFile {
    ChangesFile { from: moment(round - 1), to: moment(round) }
}

/// A file of rows, as the test has written it.
struct RowsFile {
    path: String,
    round: usize,
    keyspace: usize,
    keys: Span,
}

/// A target, and what the cluster had after each round.
struct Chain {
    dir: tempfile::TempDir,
    key: Option<Key>,
    states: Vec<State>,
    rows_files: Vec<RowsFile>,
    paths: Vec<String>,
    manifest: Manifest,
}

impl Chain {
    fn new(rounds: &[Vec<Write>], key: Option<Key>) -> Self {
        let (dir, manifest) = (tempfile::tempdir().unwrap(), Manifest::default());
        let mut chain = Self { dir, key, states: Vec::new(), rows_files: Vec::new(), paths: Vec::new(), manifest };
        let shape = |id: usize| Shape { id: id as u64, ..Shape::named(&id.to_string()) };
        let saved = |id| SavedKeyspace { shape: shape(id), layers: Vec::new(), changes: None };
        chain.manifest.content.keyspaces = (0..KEYSPACES).map(saved).collect();
        for (round, writes) in rounds.iter().enumerate() {
            chain.write(round, writes);
            if BACKUPS.contains(&round) {
                chain.back_up(round);
            }
        }
        chain
    }

    fn store(&mut self, path: String, bytes: &[u8]) {
        let file = self.dir.path().join(&path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, bytes).unwrap();
        self.paths.push(path);
    }

    fn write(&mut self, round: usize, writes: &[Write]) {
        let mut state = self.states.last().cloned().unwrap_or_default();
        let mut frames: Vec<(u64, Vec<v1::RowChange>)> = (0..KEYSPACES as u64).map(|id| (id, Vec::new())).collect();
        for (version, &(keyspace, key, is_put)) in (moment(round).version - 900..).zip(writes) {
            let (key, value) = (key_of(key), Bytes::from(version.to_string()));
            let row = v1::Row { key: key.clone(), value: value.clone(), version, ..Default::default() };
            drop(if is_put { state[keyspace].insert(key.clone(), row) } else { state[keyspace].remove(&key) });
            frames[keyspace].1.push(v1::RowChange { key, value, version, removed: !is_put, ..Default::default() });
        }
        self.states.push(state);
        if round >= FIRST_FOLLOWED {
            let file = changes_of(round);
            self.store(file.path(), &file.encode(frames, self.key.as_ref()));
        }
    }

    /// A page of the difference since a round, as a node answers it.
    fn page(&self, keyspace: usize, before: Option<usize>, keys: &Span) -> v1::ScanReply {
        let (now, since) = (&self.states.last().unwrap()[keyspace], before.map_or(0, |round| moment(round).version));
        let is_removed = |key: &Bytes| keys.contains(key) && !now.contains_key(key);
        let is_listed = before.is_some_and(|round| self.states[round][keyspace].keys().any(is_removed));
        let named = now.values().filter(|row| keys.contains(&row.key) && (is_listed || row.version > since));
        let sent = |row: &v1::Row| v1::Row {
            value: if row.version > since { row.value.clone() } else { Bytes::new() },
            ..row.clone()
        };
        let covered = v1::Covered { range: Some(range_of_span(keys)), ..Default::default() };
        v1::ScanReply {
            packed_rows: v1::PackedRows { rows: named.map(sent).collect() }.encode_to_vec().into(),
            listed: is_listed.then(|| covered.clone()).into_iter().collect(),
            covered: Some(covered),
            ..Default::default()
        }
    }

    /// Each file has two pages. The files of different backups end at different keys.
    fn back_up(&mut self, round: usize) {
        let (id, Moment { time_ms, version }, mut bytes) = (id_of(round), moment(round), 0);
        let before = BACKUPS.into_iter().rfind(|before| *before < round);
        let ends: Vec<Option<Bytes>> =
            (1..KEYS).skip(2).step_by(3 + round).map(key_of).map(Some).chain([None]).collect();
        for keyspace in 0..KEYSPACES {
            let (mut files, mut start) = (Vec::new(), Bytes::new());
            for ends in ends.chunks(2) {
                let (mut writer, keys) =
                    (FileWriter::default(), Span::new(start.clone(), ends.last().unwrap().clone()));
                for end in ends {
                    let start = std::mem::replace(&mut start, end.clone().unwrap_or_default());
                    writer.push(self.page(keyspace, before, &Span::new(start, end.clone()))).unwrap();
                }
                let (file, content) = writer.finish(&id, self.key.as_ref());
                self.store(file.path(), &content);
                self.rows_files.push(RowsFile { path: file.path(), round, keyspace, keys });
                bytes += file.bytes;
                files.push(file);
            }
            let since = before.map_or(0, |round| moment(round).version);
            self.manifest.content.keyspaces[keyspace].layers.push(Layer { since, at: version, files, next: None });
        }
        let key = self.key.as_ref().map(|key| key.id.clone());
        self.manifest.summary = Summary { id, full: id_of(0), time_ms, version, bytes, key, ..Summary::default() };
        self.store(manifest_path(&id_of(round)), &self.manifest.encode(self.key.as_ref()));
    }

    fn target(&self) -> Target {
        Target::open(self.dir.path().to_str().unwrap(), false).unwrap()
    }

    /// Reads the end of a round as a restore does: a backup by its id, the last round as the newest, others by their time.
    async fn read(&self, round: usize, keys: &Span) -> Result<(State, Vec<Named>), BackupError> {
        let (target, key, id) = (self.target(), self.key.as_ref(), BACKUPS.contains(&round).then(|| id_of(round)));
        let at = (id.is_none() && round < ROUNDS - 1).then(|| Time::from_version(moment(round).version));
        let wanted = Wanted { id: id.as_deref(), at, keyspaces: &[], key };
        let manifest = Timeline::read(&target).await?.choose(&target, wanted).await?.manifest;
        let (mut state, mut named) = (State::default(), Vec::new());
        for (saved, found) in manifest.keyspaces().iter().zip(&mut state) {
            let mut rows = Rows::new(&target, key, saved, keys.clone());
            while let Some(rows) = rows.next_intact().await? {
                found.extend(rows.into_iter().map(|row| (row.key.clone(), row)));
            }
            let name =
                |loss: &Loss| (loss.keyspace.clone(), loss.keys.clone(), loss.cause.fault().unwrap().path.clone());
            named.extend(rows.losses().iter().map(name));
        }
        Ok((state, named))
    }

    /// What [`Chain::read`] must find when a file is damaged. `None`: it must fail.
    fn expected(&self, round: usize, keys: &Span, path: &str, damage: Damage) -> Option<(State, Vec<Named>)> {
        let base = BACKUPS.into_iter().rfind(|base| *base <= round).unwrap();
        // The changes lead past the last backup, but not past the one before.
        if path == manifest_path(&id_of(base)) && (round == base || base < FIRST_FOLLOWED) {
            return None;
        }
        // Nothing tells that there was a later file than the last one.
        let is_unknown = damage == Damage::Missing && round == ROUNDS - 1 && path == changes_of(round).path();
        let round = round - usize::from(is_unknown);
        let rows_files = self.rows_files.iter().filter(|file| file.path == path && file.round <= base);
        let mut lost: Vec<_> = rows_files.map(|file| (file.keyspace, file.keys.intersect(keys), file.round)).collect();
        if let Some(damaged) = (base + 1..=round).find(|round| changes_of(*round).path() == path) {
            lost.extend((0..KEYSPACES).map(|keyspace| (keyspace, keys.clone(), damaged)));
        }
        lost.retain(|(_, keys, _)| !keys.is_empty());
        let mut state = self.states[round].clone();
        state.iter_mut().for_each(|rows| rows.retain(|key, _| keys.contains(key)));
        for (keyspace, keys, until) in &lost {
            state[*keyspace].retain(|key, row| !keys.contains(key) || row.version > moment(*until).version);
        }
        Some((
            state,
            lost.into_iter().map(|(keyspace, keys, _)| (keyspace.to_string(), keys, path.to_owned())).collect(),
        ))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Damage {
    Missing,
    Cut,
    Flipped,
    #[cfg(target_os = "linux")]
    Unreadable,
}

impl Damage {
    const ALL: &[Self] = &[
        Self::Missing,
        Self::Cut,
        Self::Flipped,
        #[cfg(target_os = "linux")]
        Self::Unreadable,
    ];

    fn apply(self, file: &Path, mut bytes: Vec<u8>, at: usize) {
        // A manifest is whole without its last byte, which ends the line.
        let at = at % (bytes.len() - 1);
        fs::remove_file(file).unwrap();
        match self {
            Self::Missing => {}
            Self::Cut => fs::write(file, &bytes[..at]).unwrap(),
            Self::Flipped => {
                bytes[at] ^= 1;
                fs::write(file, bytes).unwrap();
            }
            // Reading it fails as on a bad disk, also for root: nothing is mapped at the address 0.
            #[cfg(target_os = "linux")]
            Self::Unreadable => std::os::unix::fs::symlink("/proc/self/mem", file).unwrap(),
        }
    }
}

async fn damage_each_file(chain: &Chain, some_keys: &Span, at: usize) {
    let reads = [0, 1, 2, 3, 5, ROUNDS - 1].map(|round| (round, Span::all()));
    for path in &chain.paths {
        let file = chain.dir.path().join(path);
        let bytes = fs::read(&file).unwrap();
        for &damage in Damage::ALL {
            damage.apply(&file, bytes.clone(), at);
            for (round, keys) in reads.iter().chain([&(ROUNDS - 1, some_keys.clone())]) {
                let found = chain.read(*round, keys).await;
                let case = format!("{path} is {damage:?}; round {round}, {keys:?}");
                match chain.expected(*round, keys, path, damage) {
                    Some(expected) => assert_eq!(found.expect(&case), expected, "{case}"),
                    None => assert!(found.expect_err(&case).to_string().contains(&path[..id_of(0).len()]), "{case}"),
                }
            }
            let _was_missing = fs::remove_file(&file);
            fs::write(&file, &bytes).unwrap();
        }
    }
}

fn rounds() -> impl Strategy<Value = Vec<Vec<Write>>> {
    let writes = |count| vec((0..KEYSPACES, 0..KEYS, prop::bool::weighted(0.75)), count);
    (writes(30..60), vec(writes(0..20), ROUNDS - 1)).prop_map(|(first, later)| [vec![first], later].concat())
}

fn test_key(digit: u8) -> Key {
    Key::parse(&[digit; 64]).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1, max_shrink_iters: 20, ..ProptestConfig::default() })]

    #[test]
    fn damage_costs_only_the_rows_that_need_the_file(rounds in rounds(), from in 0..KEYS, at in 0..usize::MAX) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let some_keys = Span::new(key_of(from), Some(key_of(from + 5)));
        for key in [None, Some(test_key(b'a'))] {
            runtime.block_on(damage_each_file(&Chain::new(&rounds, key), &some_keys, at));
        }
    }
}

/// Each round puts the row with its number into the first keyspace.
fn simple_chain(key: Option<Key>) -> Chain {
    Chain::new(&(0..ROUNDS as u8).map(|round| vec![(0, round, true)]).collect::<Vec<_>>(), key)
}

#[tokio::test]
async fn the_file_of_another_command_stands_in_for_a_damaged_one() {
    let mut chain = simple_chain(None);
    let rows = chain.states[5][0].values().skip(4).cloned();
    let changes =
        rows.map(|v1::Row { key, value, version, .. }| v1::RowChange { key, value, version, ..Default::default() });
    let file = ChangesFile { from: moment(3), to: moment(5) };
    chain.store(file.path(), &file.encode(vec![(0, changes.collect()), (1, Vec::new()), (2, Vec::new())], None));
    chain.store(changes_of(4).path(), b"cut");
    assert_eq!(chain.read(ROUNDS - 1, &Span::all()).await.unwrap(), (chain.states[ROUNDS - 1].clone(), Vec::new()));
}

#[tokio::test]
async fn each_key_opens_its_own_newest_moment() {
    for old in [None, Some(test_key(b'a'))] {
        // The last backup has a new key, and the changes go on with the old one.
        let (mut chain, new) = (simple_chain(old.clone()), test_key(b'b'));
        chain.manifest.summary.key = Some(new.id.clone());
        chain.store(manifest_path(&id_of(3)), &chain.manifest.encode(Some(&new)));
        let target = chain.target();
        let timeline = Timeline::read(&target).await.unwrap();
        let choose = async |key| timeline.choose(&target, Wanted { key, ..Wanted::default() }).await;
        for (key, base, round, words) in [(old.as_ref(), 1, 6, "the newer backup"), (Some(&new), 3, 3, "later changes")]
        {
            let Chosen { manifest, warnings } = choose(key).await.unwrap();
            assert_eq!((&manifest.summary.id, manifest.moment()), (&id_of(base), moment(round)));
            assert!(matches!(&warnings[..], [warning] if warning.contains(words)), "{warnings:?}");
        }
        assert!(choose(Some(&test_key(b'c'))).await.unwrap_err().to_string().contains("another key"));
    }
}

#[tokio::test]
async fn only_a_backup_with_all_its_files_is_the_newest_whole_one() {
    for key in [None, Some(test_key(b'a'))] {
        let chain = simple_chain(key);
        let target = chain.target();
        for (round, whole) in [(3, Some(id_of(1))), (0, None)] {
            let file = chain.rows_files.iter().find(|file| file.round == round).unwrap();
            fs::remove_file(chain.dir.path().join(&file.path)).unwrap();
            let series = Series::read(&target).await.unwrap();
            for key in [None, chain.key.as_ref()] {
                let found = series.newest_whole(&target, key).await.unwrap();
                assert_eq!(found.map(|backup| backup.id.clone()), whole);
            }
        }
    }
}
