//! Names the rows that `restore` and `verify` cannot read, in the same way for both, and the commands that bring them back.

use super::common::{Opened, Place};
use crate::{
    failure::Failure,
    options::Options,
    row_end::utc_text,
    text::{KeyText, to_json},
};
use meridian_backup::{BackupError, Cause, Earlier, Loss, Manifest, Part, RestoreLine, RestoreOptions, range_options};
use meridian_base::key::{KeyKind, Span, first_u64};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The rows of a backup that cannot be restored.
pub(super) struct Lost<'a> {
    manifest: &'a Manifest,
    losses: Vec<Loss>,
    /// The commands that fill the ranges from earlier moments.
    pub(super) commands: Vec<String>,
    /// What to do, a line each.
    advice: Vec<String>,
}

impl<'a> Lost<'a> {
    /// `found` are the losses that reading has found. The asked rows that were never copied are added.
    pub(super) async fn new(
        opened: &'a Opened,
        place: &Place,
        options: &Options,
        asked: &RestoreOptions,
        found: impl IntoIterator<Item = Loss>,
    ) -> Result<Self, BackupError> {
        let Opened { target, timeline, manifest, key, .. } = opened;
        let part_of = |loss: &Loss| asked.part().within(&loss.part(manifest));
        let all = found.into_iter().chain(Loss::not_copied(manifest, &asked.keys));
        let losses: Vec<Loss> = all.filter(|loss| part_of(loss).is_some()).collect();
        let mut fills = BTreeMap::<(Option<Earlier>, &str), Vec<Part>>::new();
        for (loss, earlier) in losses.iter().zip(timeline.last_with(target, key.as_ref(), manifest, &losses).await?) {
            fills.entry((earlier, &loss.keyspace)).or_default().extend(part_of(loss));
        }
        let mut commands = Vec::new();
        let mut advice = Vec::new();
        // A restore replaces no row, so the newest moment comes first.
        for ((earlier, saved), parts) in fills.into_iter().rev() {
            let Some(Earlier { time_ms, options: moment }) = &earlier else {
                advice.push(format!("next: no earlier backup here has those of {saved}; `restore --missing` takes them from another target"));
                continue;
            };
            let name = &asked.name_of(saved);
            let line = RestoreLine { target: &place.target, moment, saved, name, kind: kind_of(manifest, saved) };
            advice.push(format!("next: bring back those of {saved} as they were at {}:", utc_text(*time_ms)));
            for part in Part::bounded(parts) {
                let command = line.of(&part) + &place.further_options(options);
                advice.push(format!("  {command}"));
                commands.push(command);
            }
        }
        if let Some(whole) = timeline.last_whole_before(manifest).filter(|_| manifest.summary.is_partial) {
            advice.push(format!("the last whole moment is {}: {}", utc_text(whole.time_ms), whole.options));
        }
        Ok(Self { manifest, losses, commands, advice })
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.losses.is_empty()
    }

    fn range_of<'b>(&self, loss: &'b Loss) -> Range<'b> {
        Range { span: &loss.keys, text: KeyText::new(kind_of(self.manifest, &loss.keyspace)) }
    }

    pub(super) fn json(&self) -> Value {
        let object = |loss: &Loss| {
            let range = self.range_of(loss);
            let (file, why) = match &loss.cause {
                Cause::Rows(fault) | Cause::Changes { fault, .. } => (Some(&fault.path), fault.why.clone()),
                Cause::NotCopied(missing) => (None, missing.to_string()),
            };
            let (from, to) = (range.from().map(|key| range.json(key)), range.to().map(|key| range.json(key)));
            json!({ "keyspace": loss.keyspace, "from": from, "to": to, "file": file, "why": why })
        };
        self.losses.iter().map(object).collect()
    }

    /// Fails with the names of the lost rows, if there are any. `rows` were read. `verb` says what is not done with the others.
    pub(super) fn check(&self, rows: u64, verb: &str) -> Result<(), Failure> {
        if self.is_empty() {
            return Ok(());
        }
        let lines: Vec<String> = self.losses.iter().map(|loss| self.line(loss)).collect();
        let text = format!("rows with these keys {verb}:\n  {}\n  {}", lines.join("\n  "), self.advice.join("\n  "));
        let has_loss = |name: &String| self.losses.iter().any(|loss| loss.keyspace == *name);
        if rows == 0 && self.manifest.keyspaces().iter().all(|saved| has_loss(&saved.shape.name)) {
            return Err(Failure::Other(anyhow::Error::msg(format!("nothing is whole; {text}"))));
        }
        Err(Failure::Partial(format!("in part: {text}")))
    }

    fn line(&self, loss: &Loss) -> String {
        let (range, name) = (self.range_of(loss), &loss.keyspace);
        let what = match &loss.cause {
            Cause::Rows(fault) | Cause::Changes { fault, .. } => {
                format!("{} of the keyspace {name}: {}", range.words(), fault.to_error())
            }
            Cause::NotCopied(missing) => format!("{missing} when the backup was made"),
        };
        format!("{what}\n    range: --keyspace {name}{}", range_options(&loss.part(self.manifest), range.text.kind))
    }
}

fn kind_of(manifest: &Manifest, keyspace: &str) -> KeyKind {
    manifest.keyspace(keyspace).map_or(KeyKind::Bytes, |saved| saved.shape.key_kind())
}

/// A range of keys, as users write it.
struct Range<'a> {
    span: &'a Span,
    text: KeyText,
}

impl Range<'_> {
    fn from(&self) -> Option<&[u8]> {
        Some(&*self.span.start).filter(|start| !start.is_empty())
    }

    fn to(&self) -> Option<&[u8]> {
        self.span.end.as_deref()
    }

    fn json(&self, bound: &[u8]) -> Value {
        if self.text.is_integer() { integer(bound).into() } else { to_json(bound).into() }
    }

    fn words(&self) -> String {
        // A file ends right behind its last key: at that key with a zero byte added.
        let words = |bound: &[u8], at: &str, behind: &str| match bound.strip_suffix(&[0]) {
            _ if self.text.is_integer() => format!(" {at} {}", integer(bound)),
            Some(key) => format!(" {behind} {}", self.text.shown(key)),
            None => format!(" {at} {}", self.text.shown(bound)),
        };
        let from = self.from().map(|key| words(key, "from", "after"));
        match (from, self.to().map(|key| words(key, "below", "up to and with"))) {
            (None, None) => "all keys".to_owned(),
            (Some(from), Some(to)) => format!("the keys{from} and{to}"),
            (Some(bound), None) | (None, Some(bound)) => format!("the keys{bound}"),
        }
    }
}

/// The first integer key that is not below a bound.
fn integer(bound: &[u8]) -> u64 {
    first_u64(&[bound, &[0; size_of::<u64>()]].concat()).saturating_add(u64::from(bound.len() > size_of::<u64>()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::{integer_key, successor};

    #[test]
    fn the_ends_of_files_are_written_as_keys() {
        let written = |kind, start: &[u8], end: &[u8]| {
            let span = Span::new(successor(start), Some(successor(end)));
            let range = Range { span: &span, text: KeyText::new(kind) };
            range.words()
        };
        assert_eq!(written(KeyKind::Bytes, b"a", b"m"), r#"the keys after "a" and up to and with "m""#);
        assert_eq!(
            written(KeyKind::Integer { max: 999 }, &integer_key(7), &integer_key(255)),
            "the keys from 8 and below 256"
        );
    }
}
