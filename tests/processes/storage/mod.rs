//! What happens to the data of a process: crashes, full and hung disks, lost files, and backups.
//!
//! | module | tests |
//! |---|---|
//! | `crash` | acknowledged writes survive kill -9 |
//! | `damage` | flipped bits in files are named and repaired |
//! | `disk` | the log does not grow without limit; a full disk refuses writes |
//! | `durable` | files are private, and a node works although its output cannot be written |
//! | `file_errors` | errors of the system lead to a repair only if they mean damage |
//! | `host` | nodes notice lost files, a lack of descriptors, and faults of certificates |
//! | `invariants` | a node that breaks an invariant of Raft stops |
//! | `losses` | lost rows never look like no rows; the printed commands bring them back |
//! | `lost_partitions` | a partition without a sound majority comes back by the doctor's advice |
//! | `memory` | the limit holds for the whole process, freed memory returns, and repeated kills are noticed |
//! | `parts` | a node does not start with a part of its files |
//! | `rescue` | a cluster continues from one node; a data directory becomes a backup |

mod backups;
mod crash;
mod damage;
mod disk;
mod durable;
#[cfg(target_env = "gnu")]
mod file_errors;
pub(super) mod host;
mod hung_disk;
#[cfg(debug_assertions)]
mod invariants;
mod losses;
mod lost_partitions;
mod memory;
mod parts;
pub(super) mod rescue;

use super::{etcd_json, fleet};
