//! Notices that the process is killed again and again, for example for lack of memory.
//!
//! `unclean.json` exists while a node runs, and a clean stop removes it. So a start that finds it is *unclean*. The file lists
//! the times of the latest unclean starts.

use super::blocking;
use crate::Process;
use meridian_node::identity::DataDir;
use meridian_placement::diagnosis::Kind;
use serde_json::{Value, json};
use std::{fs, io, sync::Arc};

const FILE: &str = "unclean.json";
/// This many unclean starts within [`WINDOW_MINUTES`] are a fault.
const STARTS_MIN: usize = 3;
const WINDOW_MINUTES: u64 = 30;
/// Most starts in the file.
const LISTED_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Check {
    /// The unclean starts up to this one, in milliseconds since 1970. `None`: this start is not noted yet.
    starts_ms: Option<Vec<u64>>,
}

impl Check {
    /// The first call notes this start.
    pub(super) async fn look(&mut self, process: &Arc<Process>, now_ms: u64) -> Option<(Kind, String)> {
        if self.starts_ms.is_none() {
            let process = Arc::clone(process);
            let noted = blocking(move || process.data.as_ref().map(|data| note_start(data, now_ms))).await;
            self.starts_ms = Some(noted.ok().flatten().unwrap_or_default());
        }
        fault(self.starts_ms.as_ref()?, now_ms)
    }
}

/// Writes the file, and returns the starts in it. A failure only hides a later unclean start, so the node goes on.
fn note_start(data: &DataDir, now_ms: u64) -> Vec<u64> {
    let path = data.join(FILE);
    let starts_ms = fs::read(&path).map(|found| with_start(&found, now_ms)).unwrap_or_default();
    if !starts_ms.is_empty() {
        tracing::warn!("the last process did not stop cleanly: it was killed, or its machine has failed");
    }
    let [top, ..] = data.folders();
    if let Err(error) =
        data.small_files().replace(&path, &top.reserve, json!({ "starts_ms": starts_ms }).to_string().as_bytes())
    {
        tracing::warn!(%error, "{FILE} was not written");
    }
    starts_ms
}

/// The starts in a file, and one more. A damaged file has none.
fn with_start(file: &[u8], now_ms: u64) -> Vec<u64> {
    let file: Value = serde_json::from_slice(file).unwrap_or_default();
    let earlier = file["starts_ms"].as_array().into_iter().flatten().filter_map(Value::as_u64);
    std::iter::once(now_ms).chain(earlier).take(LISTED_MAX).collect()
}

fn fault(starts_ms: &[u64], now_ms: u64) -> Option<(Kind, String)> {
    let count = starts_ms.iter().filter(|at| now_ms.abs_diff(**at) < WINDOW_MINUTES * 60_000).count();
    let cause = format!("{count} starts within {WINDOW_MINUTES} minutes came after a kill or a crash");
    (count >= STARTS_MIN).then_some((Kind::UncleanStarts, cause))
}

/// Notes that the node stops cleanly.
pub(crate) async fn note_stop(process: Arc<Process>) {
    let Some(path) = process.data.as_ref().map(|data| data.join(FILE)) else { return };
    if let Ok(Err(error)) = blocking(move || fs::remove_file(path)).await
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "{FILE} was not removed, so the next start counts as unclean");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_unclean_starts_are_a_fault_for_half_an_hour() {
        let minute = |count: u64| count * 60_000;
        let starts = with_start(br#"{"starts_ms": [600000, 0], "later": 1}"#, minute(20));
        assert_eq!(starts, [minute(20), minute(10), 0]);
        assert_eq!(fault(&starts, minute(29)).unwrap().0, Kind::UncleanStarts);
        assert_eq!(fault(&starts, minute(30)), None);
        assert_eq!(with_start(b"{\"starts", 7), [7]);
    }
}
