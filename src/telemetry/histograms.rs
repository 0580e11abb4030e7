//! Histograms that each thread counts in its own buckets.
//!
//! The exporter's histograms put each sample into one list, which a task has to empty. That is a point of contention for all
//! requests of a node. Counters and gauges stay with the exporter.

use crate::METRICS;
use meridian_env::Stripes;
use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::{PrometheusRecorder, formatting};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};

/// Buckets of every `_seconds` histogram.
const SECONDS: &[f64] =
    &[0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0];
/// Buckets of every `_items` histogram.
const ITEMS: &[f64] = &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0];

/// The name and the labels of a histogram, as they are written.
type Series = (String, Vec<String>);

static ALL: Mutex<BTreeMap<Series, Arc<Buckets>>> = Mutex::new(BTreeMap::new());

struct Buckets {
    limits: &'static [f64],
    counts: Stripes<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    sum: f64,
    /// The samples above the previous limit. The bucket after the last limit has no end.
    samples: [u64; SECONDS.len() + 1],
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        self.record_many(value, 1);
    }

    fn record_many(&self, value: f64, count: usize) {
        self.counts.of_thread().add(self.limits, value, count);
    }
}

impl Buckets {
    fn render(&self, name: &str, labels: &[String]) -> String {
        let mut all = Counts::default();
        for stripe in self.counts.each() {
            all.sum += stripe.sum;
            all.samples.iter_mut().zip(stripe.samples).for_each(|(sum, more)| *sum += more);
        }
        all.render(self.limits, name, labels)
    }
}

impl Counts {
    #[inline]
    fn add(&mut self, limits: &[f64], value: f64, count: usize) {
        let bucket = limits.iter().take_while(|limit| value > **limit).count();
        self.samples[bucket] += count as u64;
        self.sum += value * count as f64;
    }

    fn render(&self, limits: &[f64], name: &str, labels: &[String]) -> String {
        let mut lines = Vec::new();
        let mut count = 0;
        let limits = limits.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        for (limit, samples) in limits.zip(self.samples) {
            count += samples;
            let labels = [labels, &[format!("le=\"{limit}\"")]].concat().join(",");
            lines.push(format!("{name}_bucket{{{labels}}} {count}\n"));
        }
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        lines.push(format!("{name}_sum{labels} {}\n{name}_count{labels} {count}\n", self.sum));
        lines.concat()
    }
}

/// A histogram of times that its owner keeps.
#[derive(Debug, Default)]
pub(crate) struct Durations(Counts);

impl Durations {
    pub(crate) fn add(&mut self, time: std::time::Duration) {
        self.0.add(SECONDS, time.as_secs_f64(), 1);
    }

    pub(crate) fn render(&self, name: &str, labels: String) -> String {
        self.0.render(SECONDS, name, &[labels])
    }
}

/// The lines of a histogram without labels, under another name.
pub(crate) fn render_as(name: &str, other_name: &str) -> String {
    let buckets = ALL.lock().get(&(name.to_owned(), Vec::new())).cloned();
    buckets.map(|buckets| buckets.render(other_name, &[])).unwrap_or_default()
}

/// All histograms, in the text format of Prometheus.
pub(crate) fn render() -> String {
    let all = ALL.lock().clone();
    let mut text = String::new();
    for metric in METRICS {
        let series = all.iter().filter(|((name, _), _)| name == metric.name);
        let lines: String = series.map(|((name, labels), buckets)| buckets.render(name, labels)).collect();
        if !lines.is_empty() {
            formatting::write_help_line(&mut text, metric.name, None, None, metric.help);
            formatting::write_type_line(&mut text, metric.name, None, None, metric.kind);
            text += &lines;
            text.push('\n');
        }
    }
    text
}

/// The exporter's recorder, with these histograms in place of its own.
pub(crate) struct WithHistograms(pub(crate) PrometheusRecorder);

impl Recorder for WithHistograms {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.0.describe_counter(name, unit, help);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.0.describe_gauge(name, unit, help);
    }

    /// [`render`] takes the text from the table of all metrics.
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        self.0.register_counter(key, metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.0.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        let limits = if key.name().ends_with("_items") { ITEMS } else { SECONDS };
        let labels = key
            .labels()
            .map(|label| format!("{}=\"{}\"", label.key(), formatting::sanitize_label_value(label.value())));
        let mut all = ALL.lock();
        let known = all.entry((key.name().to_owned(), labels.collect()));
        let buckets = known.or_insert_with(|| Arc::new(Buckets { limits, counts: Stripes::default() }));
        Histogram::from(Arc::clone(buckets))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrics_exporter_prometheus::PrometheusBuilder;

    #[test]
    fn the_samples_of_several_threads_render_as_the_exporter_renders_them() {
        for (limits, labels) in [(SECONDS, vec![("code", "OK")]), (ITEMS, vec![])] {
            let exporter = PrometheusBuilder::new().set_buckets(limits).unwrap().build_recorder();
            let theirs = metrics::with_local_recorder(&exporter, || metrics::histogram!("times", &labels));
            let ours = Buckets { limits, counts: Stripes::default() };
            for value in [0.0, 0.25, 0.375, 1.0, 5.0, 2_000.0] {
                theirs.record_many(value, 3);
                std::thread::scope(|threads| drop(threads.spawn(|| ours.record_many(value, 3))));
            }
            let labels: Vec<_> = labels.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
            assert_eq!(
                exporter.handle().render(),
                format!("# TYPE times histogram\n{}\n", ours.render("times", &labels))
            );
        }
    }
}
