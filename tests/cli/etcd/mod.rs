//! etcd's own command line against a cluster: plain, and with certificates as Kubernetes has them.

mod import;
mod rights;
mod setup;
mod switch;
mod way_back;

use super::wait_until;
use serde_json::Value;
use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
};

/// A process that ends when the test ends.
pub(super) struct Running(pub(super) Child);

impl Running {
    pub(super) fn start(mut command: Command) -> (Self, impl Iterator<Item = String>) {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        (Self(child), lines)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _gone = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// A command in which `meridian` stands for the program under test.
pub(super) fn command(dir: &Path, line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command =
        Command::new(words.next().filter(|name| *name != "meridian").unwrap_or(env!("CARGO_BIN_EXE_meridian")));
    command.args(words).current_dir(dir).env_remove("MERIDIAN_OUTPUT").stdin(Stdio::null());
    command
}

/// Returns the output of a command that succeeds, and the errors of one that fails.
pub(super) fn run(dir: &Path, line: &str) -> Result<String, String> {
    let output = command(dir, line).output().expect("these tests need the program etcdctl (Debian: etcd-client)");
    let text = |bytes| String::from_utf8(bytes).unwrap();
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

/// Starts three nodes. Returns their addresses for `meridian`, for `etcdctl` and for HTTP.
pub(super) fn start(dir: &Path, flags: &str) -> (Running, [String; 3]) {
    let (cluster, mut lines) =
        Running::start(command(dir, &format!("meridian dev --base-port 0 --etcd-port 0 -o json {flags}")));
    let ready: Value = serde_json::from_str(&lines.next().unwrap()).unwrap();
    let list =
        |name: &str| ready[name].as_array().unwrap().iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",");
    (cluster, ["endpoints", "etcd", "http"].map(list))
}

/// A counter of the nodes of `meridian dev`, which share their metrics.
fn metric(addresses: &str, name: &str) -> u64 {
    let mut stream = TcpStream::connect(addresses.split(',').next().unwrap()).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    lines.find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}

#[test]
#[ignore = "needs etcdctl"]
fn etcdctl_writes_locks_elects_and_mirrors() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, (_cluster, [nodes, port, http])) = (dir.path(), start(dir.path(), ""));
    let line = |words: &str| format!("etcdctl --command-timeout 20s --endpoints {port} {words}");
    let ok = |words: &str| run(dir, &line(words)).unwrap();
    assert_eq!(
        run(dir, &format!("meridian etcd advance --revision 500 --endpoints {nodes}")).unwrap(),
        "the store _etcd has revision 500\n"
    );
    assert_eq!(ok("put from/a 1"), "OK\n");
    assert!(ok("get from/ --prefix -w fields").contains("\"ModRevision\" : 501"));
    let dump = run(dir, &format!("meridian kv dump --keyspace _etcd --format etcd --endpoints {nodes}")).unwrap();
    let keys_of = |json: &str| serde_json::from_str::<Value>(json).unwrap()["kvs"].take();
    assert_eq!(keys_of(&dump), keys_of(&ok("get from/ --prefix -w json")));
    assert_eq!(ok("member list").matches("started").count(), 3);
    wait_until("one leader", || {
        ok("endpoint status").lines().filter(|status| status.contains(", true, ")).count() == 1
    });
    ok("endpoint health");
    assert!(ok("lock the-lock echo held").ends_with("held\n"));
    assert!(run(dir, &line("member remove 1")).unwrap_err().contains("meridian node"));

    let (_leader, mut elected) = Running::start(command(dir, &line("elect the-office first")));
    assert_eq!(elected.nth(1).unwrap(), "first");
    let (_watch, mut changes) = Running::start(command(dir, &line("watch to/ --prefix --rev 501")));
    let first = port.split(',').next().unwrap();
    let (_mirror, _) =
        Running::start(command(dir, &line(&format!("make-mirror --prefix from/ --dest-prefix to/ {first}"))));
    assert_eq!(changes.by_ref().take(3).collect::<Vec<_>>(), ["PUT", "to/a", "1"]);
    ok("del from/a");
    assert_eq!(changes.take(2).collect::<Vec<_>>(), ["DELETE", "to/a"]);
    wait_until("the changes are counted", || metric(&http, "meridian_watch_changes_total") >= 2);
    wait_until("the first node has the changes", || metric(&port, "etcd_debugging_mvcc_current_revision") > 501);
}

#[test]
#[ignore = "needs etcdctl"]
fn a_certificate_names_the_user_at_etcds_port_and_nowhere_else() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for made in [
        "new certs 127.0.0.1",
        "user certs kube",
        "user certs nobody",
        "renew certs --keep-ca",
        "new other 127.0.0.1",
        "user other kube",
    ] {
        run(dir, &format!("meridian cert {made}")).unwrap();
    }
    assert!(run(dir, "meridian cert user certs ../node").unwrap_err().contains("must begin with a letter"));
    let (_cluster, [nodes, port, _]) = start(dir, "--tls certs/node");
    let token =
        run(dir, &format!("meridian user add kube --write _etcd -o plain --tls certs/node --endpoints {nodes}"))
            .unwrap();
    let first = port.split(',').next().unwrap();
    let put = |flags: &str| {
        run(dir, &format!("etcdctl --endpoints https://{first} --cacert certs/node/ca.crt {flags} put a 1"))
    };
    let shown = |folder: &str| format!("--cert {folder}/tls.crt --key {folder}/tls.key");
    for accepted in [shown("certs/users/kube"), shown("certs/node"), format!("--user kube:{token}")] {
        assert_eq!(put(&accepted).unwrap(), "OK\n");
    }
    assert!(put("").unwrap_err().contains("user name is empty"));
    assert!(put(&shown("certs/users/nobody")).unwrap_err().contains("permission denied"));
    assert!(put(&format!("--command-timeout 1s {}", shown("other/users/kube"))).is_err());
    assert!(run(dir, &format!("etcdctl --command-timeout 1s --endpoints http://{first} get a")).is_err());
    assert!(run(dir, &format!("meridian user list --tls certs/users/kube --endpoints {nodes}")).is_err());
}

#[test]
fn common_names_change_apart_from_grants_and_are_not_copied() {
    let dir = tempfile::tempdir().unwrap();
    let (_cluster, [nodes, ..]) = start(dir.path(), "--nodes 1");
    let meridian = |words: &str| run(dir.path(), &format!("meridian {words} -o json --endpoints {nodes}"));
    let listed = |name: &str| {
        let users = meridian("user list").unwrap();
        let mut users = users.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let user = users.find(|user| user["name"] == name).unwrap();
        format!("{} {}", user["grants"][0]["right"], user["common_names"])
    };
    meridian("user add kube --read _etcd --common-name system:etcd-client").unwrap();
    meridian("user set kube --write _etcd").unwrap();
    meridian("user add twin --like kube").unwrap();
    assert_eq!([listed("kube"), listed("twin")], [r#""write" ["system:etcd-client"]"#, r#""write" []"#]);
    assert!(meridian("user set twin --common-name system:etcd-client").unwrap_err().contains("the user kube"));
    meridian("user set kube --no-common-names").unwrap();
    meridian("user set twin --common-name system:etcd-client --common-name b").unwrap();
    assert_eq!([listed("kube"), listed("twin")], [r#""write" []"#, r#""write" ["system:etcd-client","b"]"#]);
}

#[test]
#[ignore = "needs etcdctl"]
fn etcdctl_manages_the_users_and_roles_of_a_named_store() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, (_cluster, [nodes, port, _])) = (dir.path(), start(dir.path(), ""));
    let meridian = |words: &str| run(dir, &format!("meridian {words} --endpoints {nodes}"));
    let of = |user: &str, words: &str| {
        run(dir, &format!("etcdctl --dial-timeout 20s --command-timeout 20s --endpoints {port} --user {user} {words}"))
    };
    let refused = |user: &str, words: &str, why: &str| assert!(of(user, words).unwrap_err().contains(why), "{words}");
    assert!(meridian("user add t1 --etcd-store t1").unwrap_err().contains("there is no store"));
    meridian("keyspace create _etcd.t1").unwrap();
    let boss = format!("boss:{}", meridian("user add boss --etcd-store t1 --admin *").unwrap());
    meridian("user add t1 --etcd-store t1").unwrap();
    let tenant = format!("t1:{}", meridian("user token t1").unwrap());
    for words in [
        "user add 7up:secret",
        "role add r",
        "role grant-permission r readwrite /app/ --prefix",
        "role grant-permission r read one",
        "user grant-role 7up r",
    ] {
        of(&boss, words).unwrap();
    }
    assert_eq!([of(&boss, "user list").unwrap(), of(&boss, "role list").unwrap()], ["7up\nboss\nt1\n", "r\n"]);
    assert!(of("7up:secret", "role get r").unwrap().contains("(prefix /app/)\n\tone\nKV Write"));
    of("7up:secret", "put /app/a 1").unwrap();
    of("7up:secret", "get one").unwrap();
    assert_eq!(of(&tenant, "get /app/a").unwrap(), "/app/a\n1\n");
    for words in ["put one 1", "get one2", "user get boss", "user grant-role 7up root"] {
        refused("7up:secret", words, "permission denied");
    }
    refused("7up:wrong", "get one", "authentication failed");
    refused(&boss, "user add 7up:other", "already exists");
    refused(&boss, "user grant-role 7up none", "role name not found");
    std::fs::write(dir.join("password"), "changed\n").unwrap();
    let change = "user passwd 7up --interactive=false";
    let line = format!("etcdctl --dial-timeout 20s --command-timeout 20s --endpoints {port} --user {boss} {change}");
    let changed = command(dir, &line).stdin(std::fs::File::open(dir.join("password")).unwrap()).output().unwrap();
    assert!(changed.status.success(), "{changed:?}");
    refused("7up:secret", "get one", "authentication failed");
    of("7up:changed", "get one").unwrap();
    for (change, lost) in [("role revoke-permission r one", "get one"), ("user revoke-role 7up r", "get /app/a")] {
        of(&boss, change).unwrap();
        refused("7up:changed", lost, "permission denied");
    }
    for what in ["role delete r", "user delete 7up"] {
        of(&boss, what).unwrap();
        refused(&boss, what, "not found");
    }
    of(&boss, "user grant-role t1 root").unwrap();
    assert!(meridian("user set t1 --etcd-store _etcd -o json").unwrap().contains(r#"["_etcd.t1/root"]"#));
    meridian("etcd advance --store t1 --revision 90").unwrap();
    let listed: Value = serde_json::from_str(&meridian("etcd list -o json").unwrap()).unwrap();
    assert!(listed["keyspace"] == "_etcd.t1" && listed["figures"]["revision"] == 90, "{listed}");
}
