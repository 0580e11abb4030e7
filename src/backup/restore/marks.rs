//! Tells the cluster which keyspaces a restore is filling: see [`meridian_placement::backups`].

use super::RestoreOptions;
use crate::{Connected, Loss, Manifest, cluster::may_pass};
use meridian_base::error::{Error, ErrorKind};
use meridian_placement::backups::Part;
use meridian_proto::v1;
use std::cell::Cell;

/// The reports of one restore.
pub(super) struct Marks<'a> {
    pub(super) cluster: &'a Connected,
    pub(super) manifest: &'a Manifest,
    pub(super) options: &'a RestoreOptions,
    /// Whether all keyspaces are in use, so that none must refuse calls.
    pub(super) needs_no_driver: bool,
    /// Set if the placement driver has not answered, and the restore goes on without it.
    pub(super) is_driver_away: Cell<bool>,
}

fn part_to_pb(Part { start, end, is_of_hashes }: Part) -> v1::KeyspacePart {
    v1::KeyspacePart { start, end, is_of_hashes }
}

const fn is_refusal(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unauthenticated)
}

impl Marks<'_> {
    /// Marks the keyspace that gets the rows of `saved`. One that is in use answers anyway, so it can do without the mark.
    pub(super) async fn begin(&self, saved: &str, is_usable: bool) -> Result<(), Error> {
        let begins = v1::RestoreBegin {
            target: self.options.target_name.clone(),
            backup: self.manifest.summary.id.clone(),
            version: self.manifest.followed.map_or(0, |moment| moment.version),
            keyspace: saved.to_owned(),
            is_usable,
        };
        match self.send(v1::ReportRestoreRequest { begins: Some(begins), ..self.request(saved) }).await {
            Err(error) if may_pass(&error) && self.needs_no_driver => self.is_driver_away.set(true),
            Err(error) if is_refusal(&error) && is_usable => {}
            Err(error) if is_refusal(&error) => {
                let name = self.options.name_of(saved);
                let other_way = if self.options.missing { "" } else { ", or add --missing if no program uses it" };
                let message =
                    format!("closing {name} while it is half restored needs `admin` on it: grant that{other_way}");
                return Err(Error { message: message.into(), ..error });
            }
            result => result?,
        }
        Ok(())
    }

    /// Takes the restored rows out of the mark. `losses` are those of damaged files.
    pub(super) async fn end(&self, saved: &str, losses: &[Loss]) -> Result<(), Error> {
        let asked = self.options.part();
        let not_copied = Loss::not_copied(self.manifest, &self.options.keys);
        let own = losses.iter().chain(&not_copied).filter(|loss| loss.keyspace == saved);
        let lost = Part::bounded(own.filter_map(|loss| asked.within(&loss.part(self.manifest))).collect());
        let ended = v1::RestoreEnd {
            unix_ms: self.manifest.moment().time_ms,
            lost: lost.into_iter().map(part_to_pb).collect(),
        };
        match self.send(v1::ReportRestoreRequest { ended: Some(ended), ..self.request(saved) }).await {
            // This user has set no mark. One that another user has set stays, and the doctor reports it.
            Err(error) if is_refusal(&error) && self.options.missing => Ok(()),
            result => result,
        }
    }

    fn request(&self, saved: &str) -> v1::ReportRestoreRequest {
        let part = Some(part_to_pb(self.options.part()));
        v1::ReportRestoreRequest { keyspace: self.options.name_of(saved), part, ..Default::default() }
    }

    async fn send(&self, request: v1::ReportRestoreRequest) -> Result<(), Error> {
        if self.is_driver_away.get() {
            return Ok(());
        }
        let admin = self.cluster.client.admin();
        self.cluster.insist(|| admin.report_restore(request.clone())).await.map(drop)
    }
}
