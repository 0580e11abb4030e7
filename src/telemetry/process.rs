//! The usual `process_*` metrics.

use crate::{
    METRICS, PROCESS_CPU_SECONDS_TOTAL, PROCESS_RESIDENT_MEMORY_BYTES, PROCESS_THREADS, PROCESS_VIRTUAL_MEMORY_BYTES,
};
use meridian_env::Clock as _;

/// The metrics that are read for each scrape, in the text form of Prometheus. They bypass the recorder, whose counters
/// have no fractions.
#[must_use]
pub fn render() -> String {
    let mut values = vec![(PROCESS_CPU_SECONDS_TOTAL, meridian_env::clock().cpu().as_secs_f64())];
    if let Some(status) = meridian_env::os::process_status() {
        values.push((PROCESS_RESIDENT_MEMORY_BYTES, status.resident_bytes as f64));
        values.push((PROCESS_VIRTUAL_MEMORY_BYTES, status.virtual_bytes as f64));
        values.extend(status.threads.map(|threads| (PROCESS_THREADS, threads as f64)));
    }
    let text = |(name, value): (&str, f64)| {
        let metric = METRICS.iter().find(|metric| metric.name == name)?;
        Some(format!("# HELP {name} {}\n# TYPE {name} {}\n{name} {value}\n\n", metric.help, metric.kind))
    };
    values.into_iter().filter_map(text).collect()
}
