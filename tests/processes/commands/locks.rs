//! `meridian lock`: the command, and all that it has started, end before somebody else gets the lock.

use super::fleet::{Fleet, PATIENCE, ended, eventually, ignores_hangup, meridian};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _},
    path::PathBuf,
    process::{Child, Stdio},
};
use tempfile::TempDir;

/// Writes its id and that of a process in the background, and waits.
const TWO_PROCESSES: &str = "sleep 1000 & echo $! $$ >$PIDS.new; mv $PIDS.new $PIDS; wait";
/// The same, but the processes ignore SIGTERM.
const STUBBORN: &str = "trap '' TERM; sleep 1000 & echo $! $$ >$PIDS.new; mv $PIDS.new $PIDS; wait";

/// A `meridian lock` whose command has begun to work.
struct Holder {
    lock: Child,
    /// The processes of the command.
    working: Vec<Pid>,
    _dir: TempDir,
}

impl Holder {
    async fn start(fleet: &Fleet, options: &[&str], script: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let pids: PathBuf = dir.path().join("pids");
        let mut command = meridian();
        command.args(["lock", "job", "--endpoints", &fleet.addresses().join(",")]).args(options);
        let lock = command.args(["--", "sh", "-c", script]).env("PIDS", &pids).stderr(Stdio::piped()).spawn().unwrap();
        let working = eventually(PATIENCE, "the command works", || async {
            let pids = fs::read_to_string(&pids).map_err(|error| error.to_string())?;
            Ok(pids.split_whitespace().map(|pid| Pid::from_raw(pid.parse().unwrap()).unwrap()).collect())
        })
        .await;
        Self { lock, working, _dir: dir }
    }

    fn works(&self) -> bool {
        self.working.iter().any(|pid| test_kill_process(*pid).is_ok())
    }

    /// Waits until `meridian lock` has ended. Returns its exit code and what it has printed.
    async fn ended(&mut self) -> (Option<i32>, String) {
        let code = ended(&mut self.lock).await.code();
        let mut text = String::new();
        self.lock.stderr.take().unwrap().read_to_string(&mut text).unwrap();
        (code, text)
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ended_already = self.lock.kill();
        let _ended_already = self.lock.wait();
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for the adoption of orphans")]
async fn a_signal_to_the_first_holder_ends_its_work_before_the_second_begins() {
    let fleet = Fleet::start(1, &[]).await;
    for (signal, code) in [
        (Signal::TERM, Some(143)),
        (Signal::HUP, Some(129)),
        (Signal::QUIT, Some(131)),
        (Signal::USR1, Some(138)),
        (Signal::KILL, None),
    ] {
        if signal == Signal::HUP && ignores_hangup() {
            continue;
        }
        let mut first = Holder::start(&fleet, &[], TWO_PROCESSES).await;
        kill_process(Pid::from_child(&first.lock), signal).unwrap();
        let pids: Vec<String> = first.working.iter().map(|pid| pid.as_raw_nonzero().to_string()).collect();
        let look = format!("for pid in {}; do kill -0 $pid 2>/dev/null && exit 9; done; exit 0", pids.join(" "));
        let mut second = meridian();
        second.args(["lock", "job", "--wait-max", "1m", "--endpoints", &fleet.address(0), "--", "sh", "-c", &look]);
        let second = second.output().unwrap();
        assert_eq!(second.status.code(), Some(0), "{signal:?}: {}", String::from_utf8_lossy(&second.stderr));
        assert_eq!(first.ended().await.0, code, "{signal:?}");
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for the adoption of orphans")]
async fn the_command_ends_if_the_process_that_holds_the_lock_is_killed() {
    let fleet = Fleet::start(1, &[]).await;
    let mut holder = Holder::start(&fleet, &[], STUBBORN).await;
    let pid = holder.lock.id();
    let keeper = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    kill_process(Pid::from_raw(keeper.trim().parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    let (code, why) = holder.ended().await;
    assert!(code == Some(137) && why.contains("was killed") && !holder.works(), "{code:?}: {why}");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn the_command_ends_if_somebody_deletes_or_overwrites_the_lock() {
    let fleet = Fleet::start(1, &[]).await;
    for (change, expected) in
        [(&["kv", "del", "job"][..], "deleted its row"), (&["kv", "put", "job", "x"], "with \"x\"")]
    {
        let mut holder = Holder::start(&fleet, &[], STUBBORN).await;
        fleet.ok(change);
        let (code, why) = holder.ended().await;
        assert!(code == Some(4) && why.contains(expected) && !holder.works(), "{code:?}: {why}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn the_command_ends_while_the_lease_still_lasts_if_the_cluster_cannot_be_reached() {
    let fleet = Fleet::start(1, &[]).await;
    let mut holder = Holder::start(&fleet, &["--ttl", "3s"], STUBBORN).await;
    fleet.pause(0);
    let (code, why) = holder.ended().await;
    assert!(code == Some(5) && why.contains("could not be reached") && !holder.works(), "{code:?}: {why}");
    fleet.resume(0);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for the adoption of orphans")]
async fn programs_end_although_linux_cuts_their_names_in_the_middle_of_a_letter() {
    let fleet = Fleet::start(1, &[]).await;
    let script =
        format!("ln -s /bin/sh ${{PIDS}}-abschlussübersicht; ${{PIDS}}-abschlussübersicht -c '{TWO_PROCESSES}' & wait");
    let mut holder = Holder::start(&fleet, &[], &script).await;
    assert!(fs::read_to_string(format!("/proc/{}/comm", holder.working[1].as_raw_nonzero())).is_err());

    fleet.ok(&["kv", "del", "job"]);
    assert_eq!(ended(&mut holder.lock).await.code(), Some(4));
    assert!(!holder.works());
}

#[tokio::test]
async fn what_a_command_leaves_in_the_background_goes_on() {
    let fleet = Fleet::start(1, &[]).await;
    let script = "sleep 1000 >/dev/null 2>&1 & echo $! >$PIDS.new; mv $PIDS.new $PIDS";
    let mut holder = Holder::start(&fleet, &[], script).await;
    assert_eq!(holder.ended().await, (Some(0), String::new()));
    assert!(holder.works());
    kill_process(holder.working[0], Signal::KILL).unwrap();
}

#[tokio::test]
async fn a_lock_that_waits_says_for_whom() {
    let fleet = Fleet::start(1, &[]).await;
    let holder = Holder::start(&fleet, &[], TWO_PROCESSES).await;
    fleet.ok(&["kv", "put", "user/anna", "1"]);
    for (name, expected) in
        [("job", format!("pid {} has held it for", holder.lock.id())), ("user/anna", "is not a lock".into())]
    {
        let mut waiting = meridian();
        waiting.args(["lock", name, "--endpoints", &fleet.address(0), "--", "true"]).stderr(Stdio::piped());
        let mut waiting = waiting.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(waiting.stderr.take().unwrap()).read_line(&mut line).unwrap();
        waiting.kill().unwrap();
        waiting.wait().unwrap();
        assert!(line.starts_with(&format!("waiting for the lock \"{name}\": ")) && line.contains(&expected), "{line}");
    }
}
