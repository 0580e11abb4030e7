//! docs/internals/proofs.md names the tests that prove the promises of CONSISTENCY.md. They must exist.

use crate::{root, rust_files};
use std::{collections::BTreeSet, fs};

/// Whether `name` is a test or a module.
///
/// The first part is a test binary or a module of `src/`, and the others are modules in it. The last part is a module or a
/// test. Example: `embedded::rows::reads::reads_of_a_session_never_go_back` must be a function in
/// `tests/embedded/rows/reads.rs`.
fn exists(name: &str) -> bool {
    let (Some((modules, last)), Some((top, _))) = (name.rsplit_once("::"), name.split_once("::")) else { return false };
    let mut files = Vec::new();
    for folder in ["tests", "src"].map(|folder| root().join(folder).join(top)) {
        if folder.is_dir() {
            rust_files(&folder, &mut files);
        }
    }
    let function = format!("fn {last}(");
    files.iter().any(|path| {
        let named: BTreeSet<String> =
            path.with_extension("").iter().map(|part| part.to_string_lossy().into()).collect();
        let text = fs::read_to_string(path).unwrap();
        let is_last = named.contains(last) || text.contains(&function);
        is_last
            && modules.split("::").all(|module| named.contains(module) || text.contains(&format!("mod {module} {{")))
    })
}

#[test]
fn every_test_that_proves_a_promise_exists() {
    let text = fs::read_to_string(root().join("docs/internals/proofs.md")).unwrap();
    let is_path = |name: &&str| name.contains("::") && name.chars().all(|c| c.is_alphanumeric() || "_:".contains(c));
    let names: Vec<&str> = text.split('`').skip(1).step_by(2).filter(is_path).collect();
    assert!(names.len() > 20, "the names are found: {names:?}");
    let missing: Vec<&&str> = names.iter().filter(|name| !exists(name)).collect();
    assert!(missing.is_empty(), "proofs.md names tests that do not exist: {missing:#?}");
    assert!(!exists("embedded::rows::reads::no_such_test"));
}
