//! Writes the results as tables and as JSON.

use crate::{
    figures::{Figure, Row, Sample, Table, cores, ratio_to_etcd, thousands},
    options::Options,
    system::System,
    workload::Clients,
};
use anyhow::Context as _;
use clap::ValueEnum as _;
use serde_json::{Value as Json, json};
use std::{collections::BTreeMap, fmt::Write as _, fs, path::Path, process::Command};

/// The machine, versions and settings of a run.
pub(crate) struct Facts {
    cpu: String,
    cores: usize,
    commit: String,
    versions: BTreeMap<System, String>,
    settings: Json,
}

impl Facts {
    pub(crate) fn new(options: &Options, versions: BTreeMap<System, String>) -> Self {
        let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
        Self {
            cpu: model.map_or_else(|| std::env::consts::ARCH.to_owned(), |(_, model)| model.to_owned()),
            cores: cores(),
            commit: commit(),
            versions,
            settings: json!({
                "clients": options.clients,
                "seconds": options.seconds,
                "rounds": options.rounds,
                "rows": options.rows,
                "value_bytes": options.value_bytes,
                "rate": options.rate,
                "partitions": options.partitions,
                "long_rows": options.long_rows,
                "debug_build": cfg!(debug_assertions),
            }),
        }
    }

    fn sentence(&self) -> String {
        let versions: Vec<&str> = self.versions.values().map(String::as_str).collect();
        let settings = &self.settings;
        format!(
            "{} × {}; commit {}{}. {}. {} clients, {} rows, values of {} bytes, {} rounds of {} s; fixed rate: {} per \
             second. Three replicas, syncs on; everything on one machine.",
            self.cores,
            self.cpu,
            self.commit,
            if cfg!(debug_assertions) { ", A DEBUG BUILD" } else { "" },
            versions.join(", "),
            settings["clients"],
            settings["rows"],
            settings["value_bytes"],
            settings["rounds"],
            settings["seconds"],
            settings["rate"],
        )
    }
}

fn commit() -> String {
    let git = |arguments: &[&str]| {
        let output = Command::new("git").arg("-C").arg(env!("CARGO_MANIFEST_DIR")).args(arguments).output().ok()?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let changed = git(&["status", "--porcelain", "--untracked-files=no"]).is_some_and(|changes| !changes.is_empty());
    let commit = git(&["rev-parse", "--short", "HEAD"]).unwrap_or_default();
    format!("{commit}{}", if changed { " and changes" } else { "" })
}

/// All results.
pub(crate) struct Report {
    pub(crate) facts: Facts,
    pub(crate) rows: Vec<Row>,
    pub(crate) tables: Vec<Table>,
    /// Highest memory of each system in bytes, all servers together.
    pub(crate) peaks: BTreeMap<System, u64>,
}

impl Report {
    pub(crate) fn markdown(&self) -> String {
        let mut text = format!("{}\n", self.facts.sentence());
        let workloads = (!self.rows.is_empty()).then(|| self.workloads());
        for table in workloads.iter().chain(&self.tables) {
            let _infallible = write!(text, "\n{}", table.markdown());
        }
        if !self.rows.is_empty() {
            let peak = |(system, bytes): (&System, &u64)| format!("{} {} MiB", system.name(), bytes >> 20);
            let peaks: Vec<String> = self.peaks.iter().map(peak).collect();
            let what = "Most memory while the workloads ran, all servers of each together";
            let _infallible = writeln!(text, "\n{what}: {}.", peaks.join(", "));
        }
        let samples = self.rows.iter().flat_map(|row| &row.samples);
        if let Some(stolen) = Figure::of(samples.map(|sample| sample.stolen * 100.0).collect()) {
            let (usual, most) = (stolen.median, stolen.most);
            let what = "The machine's host gave others";
            let _infallible = writeln!(text, "\n{what} {usual:.0} % of its CPU time, in one round {most:.0} %.");
        }
        for errors in self.rows.iter().filter_map(Row::errors) {
            let _infallible = writeln!(text, "\n{errors}");
        }
        text
    }

    fn workloads(&self) -> Table {
        let head = [
            "Workload",
            "Way",
            "per second (least to most)",
            "× etcd",
            "p50 ms",
            "p50 × etcd",
            "p99 ms",
            "p99 × etcd",
            "servers µs",
            "client µs",
        ];
        let mut table = Table::new("Medians over the rounds; µs of CPU per operation or row", &head);
        let mut last = "";
        for row in &self.rows {
            let rate = row.figure(|sample| sample.rate);
            let ratio = |of: fn(&Sample) -> f64| {
                ratio_to_etcd(&self.rows, row, of).map_or_else(|| "–".to_owned(), |ratio| format!("{ratio:.2}"))
            };
            let unit = if row.workload.unit() == "rows" { " (rows)" } else { "" };
            let paced = row.workload.clients == Clients::Paced;
            table.push(vec![
                if last == row.workload.name { String::new() } else { format!("{}{unit}", row.workload.what) },
                row.way.name().to_owned(),
                format!("{} ({} to {})", thousands(rate.median), thousands(rate.least), thousands(rate.most)),
                if paced { "–".to_owned() } else { ratio(|sample| sample.rate) },
                format!("{:.2}", row.figure(|sample| sample.p50_ms).median),
                ratio(|sample| sample.p50_ms),
                format!("{:.2}", row.figure(|sample| sample.p99_ms).median),
                ratio(|sample| sample.p99_ms),
                format!("{:.1}", row.figure(|sample| sample.servers_us).median),
                format!("{:.1}", row.figure(|sample| sample.client_us).median),
            ]);
            last = row.workload.name;
        }
        table
    }

    fn json(&self) -> Json {
        let rows: Vec<Json> = self
            .rows
            .iter()
            .map(|row| {
                json!({
                    "workload": row.workload.name,
                    "way": row.way.to_possible_value().map(|way| way.get_name().to_owned()),
                    "unit": row.workload.unit(),
                    "per_second": row.figure(|sample| sample.rate).median.round(),
                    "ratio_to_etcd": ratio_to_etcd(&self.rows, row, |sample| sample.rate),
                    "rounds": row.samples.iter().map(Sample::json).collect::<Vec<_>>(),
                })
            })
            .collect();
        let named = |system: &System| system.name().to_owned();
        let peaks: BTreeMap<_, _> = self.peaks.iter().map(|(system, bytes)| (named(system), bytes)).collect();
        let versions: BTreeMap<_, _> = self.facts.versions.iter().map(|(system, v)| (named(system), v)).collect();
        json!({
            "machine": { "cpu": self.facts.cpu, "cores": self.facts.cores },
            "commit": self.facts.commit,
            "versions": versions,
            "settings": self.facts.settings,
            "results": rows,
            "tables": self.tables.iter().map(Table::json).collect::<Vec<_>>(),
            "peak_resident_bytes": peaks,
        })
    }

    /// Writes the results to `dir`, where they stay until the next run.
    pub(crate) fn write(&self, dir: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(&self.json())?;
        write(&dir.join("results.json"), &text)?;
        write(&dir.join("results.md"), &self.markdown())
    }
}

fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    eprintln!("writing {}", path.display());
    fs::write(path, text).with_context(|| format!("writing {}", path.display()))
}
