//! Rules that the compiler does not check: circles of imports, words, sizes, module documentation, links, and
//! the files for monitoring.
//!
//! The rules read the sources as text. `planted.rs` breaks each of them in a real file.

#![allow(clippy::unwrap_used, reason = "a test stops at what it did not expect")]

mod circles;
mod documents;
mod features;
mod generated;
mod monitoring;
mod planted;
mod promises;
mod rules;
mod source;

use rules::{File, RULES};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// The root of the repository.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

fn rust_files(folder: &Path, into: &mut Vec<PathBuf>) {
    let mut entries: Vec<PathBuf> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    entries.retain(|path| !path.ends_with("generated"));
    entries.sort();
    for path in entries {
        if path.is_dir() {
            rust_files(&path, into);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            into.push(path);
        }
    }
}

#[test]
fn no_folder_of_the_sources_or_tests_has_more_than_twenty_files() {
    let mut files = Vec::new();
    rust_files(&root().join("src"), &mut files);
    rust_files(&root().join("tests"), &mut files);
    let mut crowded = BTreeMap::<_, usize>::new();
    files.iter().for_each(|file| *crowded.entry(file.parent()).or_default() += 1);
    crowded.retain(|_, files| *files > 20);
    assert!(crowded.is_empty(), "give these subfolders, each named after its job: {crowded:?}");
}

#[test]
fn no_folder_of_the_sources_is_named_target() {
    let mut files = Vec::new();
    rust_files(&root().join("src"), &mut files);
    files.retain(|file| file.strip_prefix(root()).unwrap().iter().any(|name| name == "target"));
    assert!(files.is_empty(), "editors and copying tools skip these as the output of a build: {files:?}");
}

/// The path below `src/` and the text of each source file, in the form that the rules read.
fn sources() -> Vec<(String, String)> {
    let src = root().join("src");
    let mut files = Vec::new();
    rust_files(&src, &mut files);
    assert!(files.len() > 10, "the sources are found");

    let read = |path: &PathBuf| {
        let relative = path.strip_prefix(&src).unwrap().to_string_lossy().replace('\\', "/");
        let text = source::with_full_paths(&relative, &fs::read_to_string(path).unwrap());
        (relative, text)
    };
    files.iter().map(read).collect()
}

/// The faults of a file, each with the name of its rule.
fn faults_of(file: &File<'_>) -> Vec<String> {
    let mut faults = Vec::new();
    for (name, rule) in RULES {
        faults.extend(rule(file).into_iter().map(|fault| format!("{fault}  [{name}]")));
    }
    faults
}

#[test]
fn every_source_file_keeps_every_rule() {
    let texts = sources();
    let files: Vec<File<'_>> = texts.iter().map(|(path, text)| File { path, text }).collect();

    let mut faults = circles::check(&files);
    faults.extend(files.iter().flat_map(faults_of));
    assert!(faults.is_empty(), "{} faults:\n{}", faults.len(), faults.join("\n"));
}
