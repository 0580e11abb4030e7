//! Writes the files of a run:
//!
//! | file | content |
//! |---|---|
//! | `run.json`, `history.jsonl` | the history of the first workload |
//! | `WORKLOAD/run.json`, `WORKLOAD/history.jsonl` | the histories of the others |
//! | `results.json`, `report.html` | the results |
//! | `nodes/` | the data and the logs of the nodes |
//! | `certs/` | the certificates of a cluster with TLS |

use super::{Error, settings::Settings};
use meridian_proof::{
    history::RunInfo,
    report::{self, Report},
    workload::Workload,
};
use std::{
    fs::{self, File},
    io::BufWriter,
    path::{Path, PathBuf},
};

/// Creates the folder of a run.
///
/// # Errors
/// When it exists and is not empty. A drill overwrites nothing.
pub fn prepare(out: &Path) -> Result<(), Error> {
    let failed = || Error::io(out.display().to_string());
    fs::create_dir_all(out).map_err(failed())?;
    if fs::read_dir(out).map_err(failed())?.next().is_some() {
        return Err(Error::Impossible(format!("{} is not empty; choose another --out", out.display())));
    }
    Ok(())
}

/// The folder for the history of a workload.
#[must_use]
pub fn folder(settings: &Settings, workload: Workload) -> PathBuf {
    match settings.workloads.first() {
        Some(first) if *first == workload => settings.out.clone(),
        _ => settings.out.join(workload.name()),
    }
}

/// The folder for the data, logs and orders of the nodes.
#[must_use]
pub fn nodes(out: &Path) -> PathBuf {
    out.join("nodes")
}

/// The folder for the certificates of a cluster with TLS.
#[must_use]
pub fn certificates(out: &Path) -> PathBuf {
    out.join("certs")
}

/// Creates the file for the history of a workload.
///
/// # Errors
/// When that fails.
pub fn history(settings: &Settings, workload: Workload) -> Result<BufWriter<File>, Error> {
    let folder = folder(settings, workload);
    let path = folder.join("history.jsonl");
    fs::create_dir_all(&folder).map_err(Error::io(folder.display().to_string()))?;
    Ok(BufWriter::new(File::create(&path).map_err(Error::io(path.display().to_string()))?))
}

/// Writes the `run.json` of a workload.
///
/// # Errors
/// When it cannot be written.
pub fn run_info(settings: &Settings, workload: Workload, info: &RunInfo) -> Result<(), Error> {
    write(&folder(settings, workload).join("run.json"), &pretty(info)?)
}

/// Writes `results.json` and `report.html`.
///
/// # Errors
/// When it cannot be written.
pub fn report(out: &Path, report: &Report) -> Result<(), Error> {
    write(&out.join("results.json"), &pretty(&report::results(report))?)?;
    write(&out.join("report.html"), &report::html(report))
}

/// Removes the data directories of nodes, and the certificates. The logs stay.
///
/// # Errors
/// When a directory cannot be removed.
pub fn remove_data<'a>(data: impl Iterator<Item = &'a Path>) -> Result<(), Error> {
    for data in data {
        fs::remove_dir_all(data).map_err(Error::io(data.display().to_string()))?;
    }
    Ok(())
}

fn pretty(value: &impl serde::Serialize) -> Result<String, Error> {
    serde_json::to_string_pretty(value).map_err(|error| Error::io("as JSON")(error.into()))
}

fn write(path: &Path, text: &str) -> Result<(), Error> {
    fs::write(path, text).map_err(Error::io(path.display().to_string()))
}
