//! The state machine of a partition: an ordered map of rows, and the sessions that make a repeated write harmless.
//!
//! Each replica of a partition has a [`Store`]. Raft gives all of them the same log, and each applies its entries in
//! order. A store is pure: it sees no clock, task, file or randomness. So equal logs make equal stores, and even their
//! snapshots are equal byte for byte, but for the changes that each replica remembers for watchers.
//!
//! # The files
//!
//! A file imports only from those above it.
//!
//! | file | what it is |
//! |---|---|
//! | `codec` | encodes and decodes integers, byte strings and spans |
//! | `upkeep_quota` | how many expired rows an entry may remove |
//! | `table/` | the ordered map of rows |
//! | `bounds` | which keys the partition owns |
//! | `condition` | what must hold for a row |
//! | `checks` | whether what a transaction has read is unchanged |
//! | `item` | a write to one row |
//! | `lock` | the id of a transaction over several partitions, and a lock that it holds |
//! | `reply`, `vote` | what comes out: the result of each write |
//! | `step` | the steps of a transaction over several partitions, **and the protocol that they follow** |
//! | `command` | what goes in: the writes of one entry of the log |
//! | `reshape` | what goes in: a split, merge or other change of what the partition owns, as one entry of the log |
//! | `plan` | divides a transaction among partitions, and decides its outcome from their votes |
//! | `records` | the locks and new values of the transactions that have not ended |
//! | `session` | remembers the answers to each client's writes |
//! | `etcd/` | the revision and the leases of the partition that etcd's API uses |
//! | `extra` | replicated state that few partitions have, such as holds on replaced rows, and a leader's ceiling |
//! | `state` | all of the above that is replicated, in one struct |
//! | `snapshot` | encodes the state in chunks while writes go on, and restores it |
//! | `store/` | [`Store`]: applies entries, reads rows and ranges, removes rows whose time has come |
//!
//! # The ordered map
//!
//! `table::Table` holds the rows in a tree of blocks and leaves. A block keeps up to 2 MiB of neighbouring rows in its own
//! buffers, in the encoding in which they are sent to clients, and knows their sums. Its leaves put them in key order.
//!
//! # How a put is applied
//!
//! 1. The leader collects the waiting writes of all clients into one [`Command`], and proposes its bytes as one entry
//!    of the log. (An [`Op::Batch`] is something else: one write of one client, to several rows.)
//! 2. Once the entry is committed, `node::machines` on each replica decodes it ([`Entry::decode`]) and calls
//!    [`Store::apply`], in `store/apply`.
//! 3. `apply` takes the writes one by one. It asks the sessions whether the write was applied before, checks that the
//!    partition owns the key, checks the condition, and executes the operation. A put ends in `Table::put`.
//! 4. `apply` returns one [`Reply`] for each write. The leader sends them to the clients.
//!
//! Each applied write gets a *version*, except the change of a row's lifetime and, in old logs, the deletion of a
//! range. A version is at least the time at which the leader proposed the command, and higher than every version before.
//!
//! # How a snapshot is taken while writes go on
//!
//! 1. [`Store::freeze`] marks the moment. It copies no rows: from now on the table saves the old row whenever a write
//!    changes a row that the snapshot does not contain yet.
//! 2. [`Store::freeze_next`] returns the next chunk of the snapshot, with the rows as they were at that moment. Between
//!    two calls entries are applied as usual.
//! 3. [`Restore`] takes the chunks and gives a store that is equal to the first one at that moment.
//!
//! `table/undo.rs` explains the first step with an example.
//!
//! # Invariants
//!
//! * Every row lies within the partition's bounds. Apply checks this for each write, and [`Restore`] for each row.
//! * The versions of a key only go up. Versions also go up along the log, and no two writes have the same one, with one
//!   exception: a transaction over several partitions gets its version from the participant with the latest time.
//!   [`Store::changes_until`] says up to which version the changes of some keys are final.
//! * A write of a session is applied at most once, even if it is repeated, delayed or reordered. If the partition has
//!   forgotten the session, it refuses the write.
//! * Everything that [`Store::apply`] depends on is part of the replicated state: layout, span, limits of sessions. If
//!   it depended on the configuration of a node, replicas could come to different states.
//! * No row keeps a received buffer in memory: keys and values are copied when they are stored.

mod bounds;
mod checks;
mod codec;
mod command;
mod condition;
mod etcd;
mod extra;
mod footprint;
mod item;
mod lock;
mod plan;
mod records;
mod reply;
mod reshape;
mod session;
mod snapshot;
mod state;
mod step;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod upkeep_quota;
mod vote;

pub use bounds::NotOwned;
pub use checks::{Checks, Failed, RangeCheck, RowCheck};
pub use command::{Command, Entry, Op, Transaction, Write, fingerprint};
pub use condition::Condition;
pub use etcd::{
    EtcdLease,
    jumps::{ETCD_REVISION_MARGIN, ETCD_REVISION_OF_OLD_COPY, ETCD_REVISION_ROUNDED, etcd_revision_after_copy},
    value::{ETCD_REVISION_MAX, etcd_key_value, etcd_revision_of, is_etcd_value},
};
pub use extra::{Ceiling, Hold, VersionBounds};
pub use footprint::Footprint;
pub use item::{Action, Item, Lifetime, RowRange, WriteId, anchor_item};
pub use lock::{Keys, Lock, TransactionId};
pub use plan::{Conclusion, Home, Homes, Plan};
pub use records::Coordination;
pub use reply::{Answer, Committed, Effect, ItemResult, Preview, RangeDeletion, Refusal, Reply, Vote};
pub use reshape::{Change, Reshape, Split};
pub use session::{SESSION_AHEAD_MAX_MS, SessionLimits};
pub use snapshot::{FREEZE_EXAMINED_MAX, Restore, SnapshotError};
pub use step::{Anchor, Outline, Part, Phase, Prepare, Step, Verdict};
pub use store::{
    Changes, ChangesSpec, Child, EtcdExport, EtcdRead, EtcdView, EventBudget, EventFilter, KeySet, NoChanges, NoRows,
    OpenTransaction, Page, PastPage, SCAN_EXAMINED_MAX, ScanSpec, ScannedRow, Store, StoreConfig, end_transactions,
};
pub use table::{
    Change as RowChange, Expiry, Garbage, HISTORY_BYTES_MIN, PREFETCH_ROWS_MAX, Position, RangeHold, Row, RowRef,
    Scrubbed,
};
pub use upkeep_quota::UpkeepQuota;
