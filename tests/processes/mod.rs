//! Tests of the real binary: clusters of processes that are killed and started again.
//!
//! | module | tests |
//! |---|---|
//! | `fleet`, `turns` | none: they start and stop the processes, and wait for them |
//! | `advice` | none: it runs the commands that Meridian prints |
//! | `allocator` | the memory of deleted rows returns to the system |
//! | `commands` | commands and scripts of users |
//! | `membership` | how processes start, form a cluster and join it |
//! | `storage` | crashes, disks, lost files and backups |
//! | `network` | encrypted clusters and their users; tokens do not leak |
//! | `reach` | clients avoid nodes that hang |
//! | `traces` | a collector gets the spans of requests |
//! | `zones` | leaders go to the zones of their keyspace, and backups keep these |

pub(crate) mod advice;
mod allocator;
mod commands;
pub(crate) mod etcd_json;
pub(crate) mod fleet;
mod membership;
mod network;
mod reach;
mod storage;
mod traces;
pub(crate) mod turns;
mod zones;
