//! Counts the open files of the process.

use crate::port::accept::Shares;
use meridian_env::os::DESCRIPTORS_FOLDER;
use meridian_placement::diagnosis::Kind;
use meridian_telemetry as telemetry;
use std::fs;

pub(super) fn look() -> Option<(Kind, String)> {
    let Shares { limit, clients, .. } = Shares::now();
    let open = match fs::read_dir(DESCRIPTORS_FOLDER) {
        Ok(entries) => entries.count() as u64,
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::MFILE.raw_os_error()) => limit,
        Err(error) => {
            return Some((Kind::CheckFailed, format!("open files cannot be counted: {DESCRIPTORS_FOLDER}: {error}")));
        }
    };
    metrics::gauge!(telemetry::OPEN_FILES).set(open as f64);
    metrics::gauge!(telemetry::OPEN_FILES_LIMIT).set(limit as f64);
    metrics::gauge!(telemetry::PROCESS_OPEN_FDS).set(open as f64);
    metrics::gauge!(telemetry::PROCESS_MAX_FDS).set(limit as f64);
    let levels = [(Kind::DescriptorsUsedUp, clients), (Kind::DescriptorsLow, clients - clients / 5)];
    let (fault, least) = levels.into_iter().find(|(_, least)| open >= *least)?;
    Some((fault, format!("{least} or more of {limit} open files are in use")))
}
