//! The method `Admin.ReportRestore`, and the advice for keyspaces that [lack rows](meridian_placement::backups).
//!
//! Invariant: a user learns only of the keyspaces that it sees, and of their keys only if it may read all of them.

use super::backups::{change_policies, check_word, newest_target, reads_everything, utc_text};
use crate::access::Sender;
use meridian_base::{error::Error, key::KeyKind};
use meridian_node::Node;
use meridian_placement::{
    Command, Keyspace, Map,
    backups::{
        ImportSource, Incomplete, MarkKeyspace, Marking, Part, RestoreEnd, RestoreLine, Source, moment_options,
        shell_word,
    },
    diagnosis::{self, Finding, Kind},
    is_etcd_store,
};
use meridian_proto::v1;
use tokio::time::Instant;

/// Stands for a target that is not known.
const ANY_TARGET: &str = "TARGET";

fn part_of(v1::KeyspacePart { start, end, is_of_hashes }: v1::KeyspacePart) -> Result<Part, Error> {
    let part = Part { start, end, is_of_hashes };
    if part.span().is_empty() { Err(Error::field("part", "its end must be above its start")) } else { Ok(part) }
}

/// The line of the audit log.
pub(super) fn action_of(request: &v1::ReportRestoreRequest) -> String {
    let action = match request {
        v1::ReportRestoreRequest { accepts_loss: true, .. } => "accept the loss of rows",
        v1::ReportRestoreRequest { begins: Some(_), .. } => "begin a restore",
        _ => "end a restore",
    };
    format!("{action} of keyspace {:?}", request.keyspace)
}

pub(super) async fn report(
    node: &Node,
    request: v1::ReportRestoreRequest,
    deadline: Instant,
) -> Result<v1::ReportRestoreReply, Error> {
    let part = part_of(request.part.unwrap_or_default())?;
    let marking = match (request.begins, request.ended, request.accepts_loss) {
        (Some(v1::RestoreBegin { target, backup, version, keyspace, is_usable }), None, false) => {
            if node.routing().look().policies().unusable(&request.keyspace).is_some_and(|mark| mark.import.is_some()) {
                let name = &request.keyspace;
                let message = format!("{name} is being imported from etcd: finish the import, or drop the keyspace");
                return Err(Error::field("keyspace", message));
            }
            check_word("backup", &backup)?;
            check_word("keyspace", &keyspace)?;
            // An odd name of a folder must not keep its rows from being restored.
            let is_shown = !target.is_empty() && check_word("target", &target).is_ok();
            let target = if is_shown { target } else { ANY_TARGET.to_owned() };
            let source = Some(Source { target, backup, version, keyspace });

            // Any mark closes a store of etcd's API to its clients.
            let parts = Part::bounded(vec![part]);
            let closed = if is_usable || is_etcd_store(&request.keyspace) { Vec::new() } else { parts.clone() };
            Some(Marking::Lacks(Incomplete { parts, closed, is_usable, source, ..Incomplete::default() }))
        }
        (None, Some(v1::RestoreEnd { unix_ms, lost }), false) => {
            let lost = Part::bounded(lost.into_iter().map(part_of).collect::<Result<_, _>>()?);
            // Long bounds are shortened as they were at the beginning.
            let part = Part::bounded(vec![part]).swap_remove(0);
            Some(Marking::Restored(RestoreEnd { part, lost, saved_ms: unix_ms }))
        }
        (None, None, true) => None,
        _ => return Err(Error::field("begins", "set exactly one of `begins`, `ended` and `accepts_loss`")),
    };
    let command = Command::MarkKeyspace(MarkKeyspace { name: request.keyspace, marking });
    Ok(v1::ReportRestoreReply { changed: change_policies(node, &command, deadline).await? })
}

/// The commands that bring back the rows of a mark. `target` is used for rows that a recovery has lost.
pub(crate) fn commands(map: &Map, name: &str, mark: &Incomplete, target: Option<&str>) -> Vec<String> {
    let kind = map.keyspace_by_name(name).map_or(KeyKind::Bytes, |keyspace| keyspace.kind);
    let (target, moment, saved) = match &mark.source {
        Some(source) => (&*source.target, moment_options(&source.backup, source.version), &*source.keyspace),
        None => (target.unwrap_or(ANY_TARGET), format!("--at {}", utc_text(mark.lost_ms())), name),
    };
    let line = RestoreLine { target, moment: &moment, saved, name, kind };
    mark.parts.iter().map(|part| line.of(part)).collect()
}

/// The command that restores a part beside its keyspace, as it was before a time.
pub(super) fn copy_command(keyspace: &Keyspace, part: &Part, before_ms: u64, target: Option<&str>) -> String {
    let line = RestoreLine {
        target: target.unwrap_or(ANY_TARGET),
        moment: &format!("--at {}", utc_text(before_ms)),
        saved: &keyspace.name,
        name: &format!("old-{}", keyspace.name),
        kind: keyspace.kind,
    };
    line.of(part)
}

/// An import is no outage: the clients of the store still use its source.
fn import_finding(sender: &Sender, name: &str, source: &ImportSource) -> Finding {
    let import = format!("meridian etcd import {} --store {name}", shell_word(&source.endpoints));
    let details = format!(
        "To finish it, stop the clients of that etcd and run `{import}` with its earlier options. To give it up, run `meridian keyspace drop {name}`"
    );
    let what = format!("the import of the store {name} from etcd has not finished, so this store refuses calls");
    Kind::ImportUnfinished.finding(what, "", if sender.reads_all(name) { &details } else { "" })
}

fn finding(map: &Map, sender: &Sender, name: &str, mark: &Incomplete) -> Finding {
    if let Some(source) = &mark.import {
        return import_finding(sender, name, source);
    }
    let is_closed = is_etcd_store(name) && !mark.is_usable || !mark.closed.is_empty();
    let cause = match mark.lost_ms {
        Some(_) => format!("the keyspace {name} has lost rows in a recovery"),
        None => format!("the restore of the keyspace {name} has not finished"),
    };
    let mut details = String::new();
    if sender.reads_all(name) {
        let mut mark = mark.clone();
        if let Some(source) = mark.source.as_mut().filter(|_| !reads_everything(map, sender)) {
            source.target = ANY_TARGET.to_owned();
        }
        let commands = commands(map, name, &mark, newest_target(map, sender)).join("; ");
        let accept = format!("`meridian keyspace accept-loss {name}`");
        details = format!("Unless a restore is running, run `{commands}`. To go on without the rows, run {accept}");
    }
    let level = if is_closed { diagnosis::Level::Outage } else { diagnosis::Level::Warning };
    let effect =
        if is_etcd_store(name) { "this store refuses calls" } else { "the partitions that lack rows refuse calls" };
    let what = if is_closed { format!("{cause}, so {effect}") } else { cause };
    Kind::KeyspaceIncomplete.finding(what, "", details).at(level)
}

/// A finding for each keyspace that lacks rows.
pub(super) fn findings(map: &Map, sender: &Sender) -> Vec<Finding> {
    let seen = map.policies().incomplete().filter(|(name, _)| sender.sees(name));
    seen.map(|(name, mark)| finding(map, sender, name, mark)).collect()
}

/// The keyspaces that lack rows.
pub(super) fn list(map: &Map, sender: &Sender) -> Vec<v1::IncompleteKeyspace> {
    let part_to_pb = |Part { start, end, is_of_hashes }| v1::KeyspacePart { start, end, is_of_hashes };
    let described = map.policies().incomplete().filter(|(name, _)| sender.sees(name)).map(|(name, mark)| {
        let parts = if sender.reads_all(name) { mark.parts.clone() } else { vec![Part::default()] };
        v1::IncompleteKeyspace {
            name: name.to_owned(),
            parts: parts.into_iter().map(part_to_pb).collect(),
            is_usable: mark.is_usable,
            advice: finding(map, sender, name, mark).to_string(),
        }
    });
    described.collect()
}
