//! Refuses a write that ties a row to a lease which has ended, or was never granted.
//!
//! The lease lies in another partition, so the store cannot see it. The leader of the row reads the lease before it proposes
//! the write. If the lease ends just after that, the row is written, and `lease_keeper` removes it.
//!
//! Invariant: `LEASE_ENDED` means that no attempt of the write was applied, or will be. A repetition of a write that was applied
//! gets the first answer, also after its lease has ended.

use super::is_part;
use crate::{convert::Rules, executor::Call};
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind},
    key::KeyKind,
};
use meridian_kv as kv;
use meridian_proto::op::{self, Op};
use std::collections::BTreeSet;

impl Call<'_> {
    /// Fails if a lease of this write has ended, unless an earlier attempt has an answer. Boxed, because few writes need it.
    pub(crate) fn check_leases<'a>(&'a self, op: &'a Op) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let leases =
                self.leases.upgrade().ok_or_else(|| Error::new(ErrorKind::Stopping, "the node is stopping"))?;
            let ids: BTreeSet<u64> = op.leases().collect();
            match leases.first_ended(ids, self.deadline).await? {
                Some(id) if self.refuse_for_good(op).await? => {
                    let message = format!("the lease {id} has ended, or was never granted: grant a new one");
                    Err(Error::new(ErrorKind::LeaseEnded, message).with("lease", id).in_field("lease"))
                }
                _ => Ok(()),
            }
        })
    }

    /// Makes sure that no attempt of this write is applied from now on. Returns false if one has an answer already.
    async fn refuse_for_good(&self, op: &Op) -> Result<bool, Error> {
        // A transaction can have keys of other keyspaces.
        let rules = Rules { kind: KeyKind::Bytes, ..self.rules };
        let mut write = rules.write(op.clone(), None)?.ok_or_else(op::unknown)?.refused();
        let Some(session) = &mut write.session else { return Ok(true) };
        session.is_part = is_part(op);
        let mut permit = self.partition.write_permit(self.deadline);
        permit.admit(&write, 0)?;
        let written = self.partition.write_all(vec![write], permit).await.pop().expect("one result for each write");
        let reply = written.map_err(|error| self.with_leader(error))?.reply;
        match reply.answer {
            Err(kv::Refusal::KeyRepeated { .. }) => Ok(true),
            Err(refusal) if !reply.replayed => Err(self.refused(refusal)),
            _ => Ok(false),
        }
    }
}
