//! How processes start, form a cluster, and join it.
//!
//! | module | tests |
//! |---|---|
//! | `addresses` | nodes change their addresses, and clients stay with their cluster |
//! | `forming` | a cluster is formed only where there is none |
//! | `identity`, `replace` | which process may join as which node |
//! | `old_level` | nodes start with the data of an old feature level |
//! | `slow_start` | a node that reads its log shows its progress, and is not given up |
//! | `start` | how a process starts and stops |

mod addresses;
mod forming;
pub(super) mod identity;
pub(super) mod old_level;
pub(super) mod replace;
#[cfg(target_os = "linux")]
mod slow_start;
mod start;

use super::fleet;
