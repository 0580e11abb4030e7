//! `meridian backup verify`, which needs no cluster.

use super::{
    common::{Choice, Opened, VERIFY_PATIENCE, keyspaces, source_of},
    lost::Lost,
    running,
};
use crate::{
    failure::Failure,
    options::{Format, Options},
    output::Output,
    row_end::utc_text,
};
use indicatif::HumanCount;
use meridian_backup::{Progress, RestoreOptions, Rows};
use meridian_base::key::Span;
use serde_json::json;
use std::collections::BTreeMap;

pub(super) async fn verify(choice: &Choice, options: &Options, output: &mut Output) -> Result<(), Failure> {
    let opened = choice.open(&keyspaces(options), VERIFY_PATIENCE).await?;
    let Opened { target, manifest, key, warnings, .. } = &opened;
    let progress = Progress::default();
    manifest.keyspaces().iter().for_each(|saved| progress.expect(saved.rows_estimate()));
    let read = async {
        let (mut counts, mut losses) = (BTreeMap::new(), Vec::new());
        for saved in manifest.keyspaces() {
            let mut rows = Rows::new(target, key.as_ref(), saved, Span::all());
            while let Some(rows) = rows.next_intact().await? {
                *counts.entry(&saved.shape.name).or_insert(0) += rows.len() as u64;
                progress.add(rows.len(), rows.iter().map(|row| row.key.len() + row.value.len()).sum());
            }
            losses.extend_from_slice(rows.losses());
        }
        Ok((counts, losses))
    };
    let (counts, losses) = running::show(&progress, "the rest was not checked", read).await?;
    let (id, time) = (&manifest.summary.id, utc_text(manifest.moment().time_ms));
    let lost = Lost::new(&opened, &choice.place, options, &RestoreOptions::default(), losses).await?;
    match output.format {
        Format::Json => output
            .json(&json!({ "id": id, "time": time, "rows": counts, "lost": lost.json(), "warnings": warnings }))?,
        // Scripts take the id for that of a good backup.
        Format::Plain => lost.is_empty().then_some(id).into_iter().try_for_each(|id| output.line(id))?,
        Format::Table => {
            let lines = counts.into_iter().map(|(name, rows)| vec![name.clone(), HumanCount(rows).to_string()]);
            output.table(&["KEYSPACE", "ROWS"], lines.collect())?;
            let has = if lost.is_empty() { "is whole, and has" } else { "has only a part of" };
            output.line(&format!("{} {has} the rows of {time}", source_of(manifest)))?;
        }
    }
    lost.check(progress.get().0, "cannot be restored")
}
