//! Recognizes a snapshot file of etcd, and says how to import it. Only etcd itself reads the file.

use meridian_backup::shell_word;
use std::{fs::File, io::Read as _, path::Path};

/// The magic number of a bbolt database, and where its first page has it.
const MAGIC: u32 = 0xED0C_DAED;
const MAGIC_AT: usize = 16;

/// What to do with this file, if it is a snapshot of etcd.
pub(crate) fn advice(path: &str) -> Option<String> {
    // Opening a pipe would wait for its writer.
    if !Path::new(path).is_file() {
        return None;
    }
    let mut start = [0; MAGIC_AT + size_of::<u32>()];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).ok()?;
    let file = shell_word(path);
    let url = "http://127.0.0.1:23790";
    (start[MAGIC_AT..] == MAGIC.to_le_bytes()).then(|| {
        format!(
            "{file} is a snapshot of etcd. Let an etcd of its release serve it (before etcd 3.5, write etcdctl for etcdutl):\n  \
             etcdutl snapshot restore {file} --data-dir restored.etcd\n  \
             etcd --data-dir restored.etcd --listen-client-urls {url} --advertise-client-urls {url} \
             --listen-peer-urls http://127.0.0.1:23800\n\
             Then copy it with `meridian etcd import {url} --idle 0s`"
        )
    })
}
