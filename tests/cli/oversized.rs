//! A path that names a huge file by mistake.

use super::Cluster;
use std::{fs::File, io::Write as _};

#[test]
fn a_huge_file_is_refused_for_its_size() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().display();
    let mut file = File::create(dir.path().join("huge")).unwrap();
    file.write_all(&b"# text\n".repeat(20_000)).unwrap();
    file.set_len(1 << 30).unwrap();
    for (command, why) in [
        ("start --check --config", "16 MiB"),
        ("kv get a --token-file", "16 MiB"),
        (&format!("backup create {folder}/backups --key"), "16 MiB"),
        ("kv put a --value-file", "VALUE_TOO_LARGE"),
    ] {
        let (code, said) = cluster.error(&format!("{command} {folder}/huge"));
        assert!(code != 0 && said.contains(why), "{command}: {said:.500}");
    }
}
