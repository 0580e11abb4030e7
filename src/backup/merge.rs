//! Reads the layers of a keyspace side by side, and returns the rows that it had at the time of the backup.
//!
//! All layers are in the order of their keys. Each step takes the keys up to the nearest end of a page, and applies the
//! layers to them from the bottom up. So only one file of each layer is in memory. Followed changes are applied last.
//!
//! Any row may have changed in a file that cannot be used. So in its range of keys, the rows of the layers below are dropped,
//! too. The rows that higher layers have with their values are still right.

use super::{
    BackupError, Cause, Fault, Key, Loss, SavedKeyspace, Target,
    file::{FileReader, Page},
    manifest::DataFile,
    replay::Replay,
};
use bytes::Bytes;
use meridian_base::key::{Span, Tokens, Version, token};
use meridian_proto::v1::Row;

/// The rows of one keyspace in a backup, in the order of their keys.
#[derive(Debug)]
pub struct Rows<'a> {
    target: &'a Target,
    key: Option<&'a Key>,
    keyspace: &'a SavedKeyspace,
    layers: Vec<Cursor<'a>>,
    /// The changes of the next keys, once they were read.
    replay: Option<Replay>,
    /// The keys that were not returned yet. `None` at the end.
    rest: Option<Span>,
    losses: Vec<Loss>,
}

/// How far one layer was read.
#[derive(Debug)]
struct Cursor<'a> {
    since: Version,
    files: std::slice::Iter<'a, DataFile>,
    file: FileReader,
    /// The first key behind that file.
    file_end: Option<Bytes>,
    page: Page,
    /// Set if the file cannot be used. The page then has no rows, and reaches to the end of the file.
    fault: Option<Fault>,
}

impl<'a> Rows<'a> {
    /// Begins to read the rows in `span`. Files outside of it are not fetched.
    #[must_use]
    pub fn new(target: &'a Target, key: Option<&'a Key>, keyspace: &'a SavedKeyspace, span: Span) -> Self {
        let layers = keyspace.layers.iter().map(|layer| Cursor {
            since: layer.since,
            files: layer.files.iter(),
            file: FileReader::default(),
            file_end: None,
            page: Page { end: Some(Bytes::new()), ..Page::default() },
            fault: None,
        });
        Self { target, key, keyspace, layers: layers.collect(), replay: None, rest: Some(span), losses: Vec::new() }
    }

    /// The next rows, which can be none. `None` at the end.
    ///
    /// # Errors
    /// When a file is missing or damaged, or the target fails.
    pub async fn next(&mut self) -> Result<Option<Vec<Row>>, BackupError> {
        let rows = self.next_intact().await?;
        self.losses.iter().find_map(|loss| loss.cause.fault()).map_or(Ok(rows), |fault| Err(fault.to_error()))
    }

    /// The ranges in which [`Rows::next_intact`] has left out rows so far.
    #[must_use]
    pub fn losses(&self) -> &[Loss] {
        &self.losses
    }

    /// As [`Rows::next`], but leaves out the rows that need a missing or damaged file.
    ///
    /// # Errors
    /// When the target fails.
    pub async fn next_intact(&mut self) -> Result<Option<Vec<Row>>, BackupError> {
        let Some(rest) = self.rest.clone().filter(|rest| !rest.is_empty()) else { return Ok(None) };
        for layer in &mut self.layers {
            layer.seek(self.target, self.key, &rest.start).await?;
        }
        let replay = match self.replay.take().filter(|replay| replay.end.as_ref() != Some(&rest.start)) {
            Some(replay) => replay,
            None => {
                let replay = Replay::read(self.target, self.key, self.keyspace, &rest).await?;
                let keys = Span { start: rest.start.clone(), end: replay.end.clone() };
                for cause in &replay.causes {
                    Loss::add(&mut self.losses, &self.keyspace.shape, keys.clone(), cause.clone());
                }
                replay
            }
        };
        let replay = self.replay.insert(replay);
        let end = self.layers.iter().filter_map(|layer| layer.page.end.clone()).chain(replay.end.clone()).min();
        let step = Span { start: rest.start, end: end.clone() };
        self.rest = end.map(|start| Span { start, end: rest.end });
        for fault in self.layers.iter().filter_map(|layer| layer.fault.clone()) {
            Loss::add(&mut self.losses, &self.keyspace.shape, step.clone(), Cause::Rows(fault));
        }
        let rows = self.layers.iter().fold(Vec::new(), |below, layer| layer.apply(below, &step));
        Ok(Some(replay.apply(rows, step.end.as_ref())))
    }
}

impl Cursor<'_> {
    /// Goes on to the page that has this key.
    async fn seek(&mut self, target: &Target, key: Option<&Key>, at: &Bytes) -> Result<(), BackupError> {
        while self.page.end.as_ref().is_some_and(|end| end <= at) {
            self.fault = match self.next_page(target, key, at).await {
                Ok(page) => {
                    self.page = page;
                    None
                }
                Err(error) => {
                    self.file = FileReader::default();
                    self.page = Page { end: self.file_end.clone(), ..Page::default() };
                    Some(Fault::of(error)?)
                }
            };
        }
        Ok(())
    }

    /// The next page of this file, or else the first one of the file that has the key `at`.
    async fn next_page(&mut self, target: &Target, key: Option<&Key>, at: &Bytes) -> Result<Page, BackupError> {
        loop {
            if let Some(page) = self.file.next_page()? {
                return Ok(page);
            }
            let file = self.files.find(|file| file.end.as_ref().is_none_or(|end| end.0 > at));
            self.file_end = file.and_then(|file| file.end.clone()).map(|end| end.0);
            let file =
                file.ok_or_else(|| BackupError::damaged("the manifest", "the files of a keyspace end too early"))?;
            self.file = FileReader::new(file, target.get(&file.path()).await?, key)?;
        }
    }

    /// Applies this layer to the rows that those below it have in `step`.
    fn apply(&self, below: Vec<Row>, step: &Span) -> Vec<Row> {
        if self.fault.is_some() {
            return Vec::new();
        }
        let own = &self.page.rows[within(&self.page.rows, step)];
        let mut is_listed = vec![false; below.len()];
        let mut row_tokens = vec![None; below.len()];
        for (span, tokens) in &self.page.listed {
            for at in within(&below, span) {
                let mut token = || *row_tokens[at].get_or_insert_with(|| token(&below[at].key));
                is_listed[at] |= *tokens == Tokens::ALL || (tokens.first..=tokens.last).contains(&token());
            }
        }
        let mut rows = Vec::with_capacity(below.len() + own.len());
        let mut below = below.into_iter().zip(is_listed).peekable();
        // A row that this layer does not name stays, unless the layer lists all keys around it.
        let staying = |(row, is_listed): (Row, bool)| (!is_listed).then_some(row);
        for row in own {
            rows.extend(std::iter::from_fn(|| below.next_if(|(old, _)| old.key < row.key)).filter_map(staying));
            let old = below.next_if(|(old, _)| old.key == row.key);
            rows.extend(match row.version > self.since {
                true => Some(row.clone()),
                false => old.map(|(old, _)| Row { expires: row.expires, lease: row.lease, ..old }),
            });
        }
        rows.extend(below.filter_map(staying));
        rows
    }
}

/// The positions of the rows whose keys lie in a span.
fn within(rows: &[Row], span: &Span) -> std::ops::Range<usize> {
    let before = |key: &Bytes| rows.partition_point(|row| row.key < key);
    let start = before(&span.start);
    start..span.end.as_ref().map_or(rows.len(), before).max(start)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Shape,
        changes::{ChangesFile, LaterChanges},
    };
    use meridian_proto::v1::RowChange;

    #[tokio::test]
    async fn changes_that_do_not_fit_into_memory_are_read_in_several_passes() {
        let (target, file) = (Target::in_memory(), ChangesFile::of_path("changes/1-0_2-200.changes").unwrap());
        let change = |version: u64| RowChange {
            key: format!("{:02}", version * 7 % 50).into(),
            version,
            removed: version.is_multiple_of(3),
            ..Default::default()
        };
        target.put(&file.path(), file.encode(vec![(0, (1..=200).map(change).collect())], None)).await.unwrap();
        let changes = Some(LaterChanges { files: [file].into(), since: 0, until: 120, partial_id: None });
        let keyspace = SavedKeyspace { shape: Shape::named("rows"), layers: Vec::new(), changes };
        let (mut rows, mut steps) = (Rows::new(&target, None, &keyspace, Span::all()), Vec::new());
        while let Some(step) = rows.next().await.unwrap() {
            steps.push(step.into_iter().map(|row| (row.key, row.version)).collect::<Vec<_>>());
        }
        let last = (71..=120).map(change).filter(|change| !change.removed);
        let mut expected: Vec<_> = last.map(|change| (change.key, change.version)).collect();
        expected.sort();
        assert_eq!((steps.concat(), steps.len() > 5), (expected, true));
    }
}
