//! `kv put --ttl`, `lock` and `lease run`.

use super::{Cluster, wait_until};
use std::process::{Command, Stdio};

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn rows_end_after_their_time_to_live_and_with_their_command() {
    let cluster = Cluster::start();
    cluster.ok("kv put k v --ttl 1s");
    wait_until("the row ends", || cluster.code("kv get k").0 == 3);
    cluster.ok("kv put later v --ttl 1h");
    assert!(cluster.ok("kv get later").contains("expires  in "));
    assert!(cluster.json("kv get later")["expires_unix_ms"].as_u64().is_some());

    // The command reads its own row, and its exit code is that of `lease run`.
    let get = [env!("CARGO_BIN_EXE_meridian"), "kv", "get", "web/1", "-o", "plain"];
    let output =
        cluster.command().args("lease run --ttl 10s --put web/1=10.0.0.1:80 --".split(' ')).args(get).output().unwrap();
    assert!(output.status.success() && output.stdout == b"10.0.0.1:80\n", "{output:?}");
    wait_until("the row ends with the command", || cluster.code("kv get web/1").0 == 3);
    let seven = cluster.run(&["lease", "run", "--put", "a=b", "--", "sh", "-c", "exit 7"]);
    assert_eq!((seven.status.code(), seven.stderr.as_slice()), (Some(7), &b""[..]));
    assert_eq!(cluster.code("lease run --put a -- true").0, 2);
}

#[test]
fn a_lock_is_held_by_one_command_at_a_time() {
    let cluster = Cluster::start();
    let mut holder = Command::new(env!("CARGO_BIN_EXE_meridian"))
        .args(["lock", "job", "--", "cat"])
        .env("MERIDIAN_ENDPOINTS", &cluster.endpoints)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    wait_until("the lock is taken", || cluster.code("kv get job").0 == 0);
    let (code, why) = cluster.error("lock job --wait-max 0s -- true");
    assert!(code == 5 && why.contains("still held by") && why.contains(&holder.id().to_string()), "{code}: {why}");
    // `cat` ends when its input does.
    drop(holder.stdin.take());
    assert!(holder.wait().unwrap().success());
    assert_eq!(cluster.code("lock job -- true").0, 0);
    assert_eq!(cluster.code("lock job -- false").0, 1);
    assert_eq!(cluster.code("kv get job").0, 3);
}
