//! Tests of the real binary: clusters of processes that are killed and started again.
//!
//! | module | tests |
//! |---|---|
//! | `fleet`, `maps`, `turns` | none: they start and stop the processes, and wait for them |
//! | `addresses` | nodes change their addresses, and clients stay with their cluster |
//! | `crash` | acknowledged writes survive kill -9 |
//! | `data` | a file of rows is the same after it was loaded and dumped |
//! | `disk` | the log does not grow without limit; a full disk refuses writes |
//! | `durable` | files are private, and a node works although its output cannot be written |
//! | `events` | a watch continues after each kind of end |
//! | `forming` | a cluster is formed only where there is none |
//! | `host` | nodes notice lost files, a lack of descriptors, and faults of certificates |
//! | `identity`, `replace` | which process may join as which node |
//! | `locks` | a command ends before somebody else gets its lock |
//! | `losses` | lost rows never look like no rows; the printed commands bring them back |
//! | `network` | encrypted clusters and their users; tokens do not leak |
//! | `operator` | commands that change nodes and partitions |
//! | `parts` | a node does not start with a part of its files |
//! | `reach` | clients avoid nodes that hang |
//! | `rescue` | a cluster continues from one node; a data directory becomes a backup |
//! | `script` | `deploy/cluster.sh` |
//! | `start` | how a process starts and stops |
//! | `traces` | a collector gets the spans of requests |
//! | `tutorial` | the commands of docs/use/tutorial.md print what the page shows |
//! | `zones` | leaders go to the zones of their keyspace, and backups keep these |

mod addresses;
mod backups;
mod crash;
mod data;
mod disk;
mod durable;
pub(crate) mod etcd_json;
mod events;
pub(crate) mod fleet;
mod forming;
mod host;
mod hung_disk;
mod identity;
mod locks;
mod losses;
pub(crate) mod maps;
mod network;
mod operator;
mod parts;
mod reach;
mod replace;
mod rescue;
mod script;
mod start;
mod traces;
pub(crate) mod turns;
mod tutorial;
mod zones;
