//! Commands and scripts that users run against a cluster of processes.
//!
//! | module | tests |
//! |---|---|
//! | `data` | a file of rows is the same after it was loaded and dumped |
//! | `events` | a watch continues after each kind of end |
//! | `findings` | the status, the doctor and the metrics show the same findings |
//! | `locks` | a command ends before somebody else gets its lock |
//! | `operator` | commands that change nodes and partitions |
//! | `script` | `deploy/cluster.sh` |
//! | `tutorial` | the commands of docs/use/tutorial.md print what the page shows |

mod data;
mod events;
mod findings;
mod locks;
mod operator;
mod script;
mod tutorial;

use super::{etcd_json, fleet, turns};
