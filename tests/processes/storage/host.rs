//! Nodes check their surroundings: files, descriptors and certificates.

use super::fleet::{Fleet, PATIENCE, Ports, eventually, meridian};
use crate::processes::membership::old_level::Recorded;
use meridian::node::config::HTTP_PORT_OFFSET;
use std::{
    fs,
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
};

#[path = "../../embedded/pki.rs"]
mod pki;
use pki::{NODE, Pki, Wanted};

/// Runs a command. Returns its output, as an error if it fails.
pub(crate) fn run(fleet: &Fleet, line: &str) -> Result<String, String> {
    let output = fleet.run(&Vec::from_iter(line.split_whitespace()));
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

/// Waits until a text has these words.
pub(crate) async fn shows(words: &str, text: impl Fn() -> String) {
    eventually(PATIENCE, words, || async {
        let text = text();
        text.contains(words).then_some(()).ok_or(text)
    })
    .await;
}

async fn succeeds(fleet: &Fleet, line: &str) -> String {
    eventually(PATIENCE, line, || async { run(fleet, line) }).await
}

fn doctor(fleet: &Fleet, options: &str) -> String {
    run(fleet, &format!("cluster doctor -o json {options}")).unwrap_or_else(|said| said)
}

fn connect_http(fleet: &Fleet, index: usize) -> io::Result<TcpStream> {
    let address: SocketAddr = fleet.address(index).parse().unwrap();
    TcpStream::connect((address.ip(), address.port() + HTTP_PORT_OFFSET))
}

pub(crate) fn page(fleet: &Fleet, index: usize, path: &str) -> String {
    let mut answer = String::new();
    let read = connect_http(fleet, index).and_then(|mut stream| {
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        stream.read_to_string(&mut answer)
    });
    read.map_or_else(|error| error.to_string(), |_| answer)
}

#[test]
fn a_check_warns_of_more_memory_than_the_machine_has() {
    let output = meridian().args(["start", "--check", "--set", "memory.bytes_max=900000GiB"]).output().unwrap();
    assert!(output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("warning: memory.bytes_max is"), "{output:?}");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn nodes_without_their_files_acknowledge_nothing_and_their_rows_are_saved() {
    let fleet = Fleet::start(3, &[]).await;
    fleet.ok(&["keyspace", "create", "orders", "--split-at", "k25"]);
    let rows = fleet.client().await.keyspace("orders");
    let put = async |numbers: std::ops::Range<u32>| {
        for n in numbers {
            rows.put(format!("k{n:02}"), n.to_string()).deadline(PATIENCE).await.unwrap();
        }
    };
    put(0..20).await;
    fleet.healthy().await;
    fs::remove_file(fleet.data(0).join("LOCK")).unwrap();
    shows("cannot be checked: LOCK is missing", || doctor(&fleet, "")).await;
    fs::remove_file(fleet.data(0).join("identity.json")).unwrap();
    shows("has lost files: identity.json is missing. Stop the process", || doctor(&fleet, "")).await;
    shows("not ready: this node has lost files", || page(&fleet, 0, "/readyz")).await;
    shows(r#"meridian_host_fault{kind="files_lost"} 1"#, || page(&fleet, 0, "/metrics")).await;
    put(20..40).await;
    // The node without files cannot begin its share of new partitions, so others must.
    run(&fleet, "keyspace create later --layout hashed --partitions 12 --deadline 60s").unwrap();
    run(&fleet, "kv scan --keyspace later --deadline 60s").unwrap();
    let before = run(&fleet, "kv scan --keyspace orders -o plain --deadline 60s").unwrap();
    assert_eq!(before.lines().count(), 40);

    for data in [1, 2].map(|index| fleet.data(index)) {
        // The node may create a file meanwhile.
        eventually(PATIENCE, "the removal", || async { fs::remove_dir_all(&data).map_err(|error| error.to_string()) })
            .await;
    }
    run(&fleet, "kv put late 1 --deadline 2s").unwrap_err();
    let save = fleet.advice("files_lost", "backup create").await;
    let folder = tempfile::tempdir().unwrap();
    let target = folder.path().display();
    succeeds(&fleet, &save["meridian".len()..].replace("TARGET", &target.to_string())).await;
    drop(fleet);

    let fleet = Fleet::start(3, &[]).await;
    run(&fleet, &format!("backup restore {target} --users")).unwrap();
    assert_eq!(run(&fleet, "kv scan --keyspace orders -o plain").unwrap(), before);
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn one_node_without_its_files_is_replaced_as_advised() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.ok(&["kv", "put", "k", "v"]);
    fs::remove_file(fleet.data(1).join("identity.json")).unwrap();
    let replace = fleet.advice("files_lost", "node replace").await;

    fleet.terminate(1).await;
    fleet.follow(&replace);
    fs::remove_dir_all(fleet.data(1)).unwrap();
    fleet.start_all();
    fleet.is_rid_of("files_lost").await;
    assert_eq!(fleet.ok(&["kv", "get", "k", "--raw"]), b"v");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
#[cfg(target_os = "linux")]
async fn a_node_gets_in_although_clients_have_used_up_the_descriptors() {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};
    const LIMIT: u64 = 256;
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.kill([2]);
    let mut leaked = Vec::new();
    for index in 0..2 {
        let pid = Pid::from_raw(fleet.process(index).cast_signed());
        prlimit(pid, Resource::Nofile, Rlimit { current: Some(LIMIT), maximum: Some(LIMIT) }).unwrap();
        leaked.extend((0..LIMIT).map(|_| connect_http(&fleet, index).unwrap()));
    }
    eventually(PATIENCE, "the finding", || {
        // These take the descriptors that other connections have freed.
        leaked.extend([0, 0, 1, 1].map(|index| connect_http(&fleet, index).unwrap()));
        let said = doctor(&fleet, "");
        async { said.contains("have no file descriptors left").then_some(()).ok_or(said) }
    })
    .await;
    fleet.start_node(2);
    succeeds(&fleet, "kv put k 1").await;
    shows("200 OK", || page(&fleet, 2, "/readyz")).await;
    drop(leaked);
    fleet.healthy().await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_wildcard_counts_as_a_node_until_the_last_node_has_the_exact_name() {
    let pki = Pki::new();
    let issue = |folder, name| {
        format!("--tls-name node.corp.test --tls {}", pki.issue(folder, Wanted { name, ..NODE }).display())
    };
    let web = issue("web", "*.corp.test");
    let node = issue("node", "*.corp.test");
    let mut fleet = Fleet::unformed(2, &Vec::from_iter(node.split(' '))).await;
    succeeds(&fleet, &format!("init --replicas 2 {node}")).await;
    shows("have a wildcard certificate", || doctor(&fleet, &node)).await;
    issue("node", "node.corp.test");
    for index in 0..2 {
        fleet.kill([index]);
        fleet.start_node(index);
        shows("200 OK", || page(&fleet, index, "/readyz")).await;
        succeeds(&fleet, &format!("kv put k 1 {node}")).await;
    }
    for index in 0..2 {
        shows("wildcards no longer count as nodes", || fleet.log_of(index)).await;
    }
    shows("only by a wildcard", || {
        run(&fleet, &format!("user add web --admin * {web}")).unwrap_err();
        fleet.log_of(0)
    })
    .await;
    let refused = run(&fleet, &format!("kv get k {web}")).unwrap_err();
    assert!(refused.contains("set tls.accept_wildcards on the nodes"), "{refused}");
    shows(r#"meridian_connections_refused_total{kind="handshake"}"#, || page(&fleet, 0, "/metrics")).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_upgrade_locks_out_no_node_with_a_wildcard() {
    let pki = Pki::new();
    let [exact, wildcard] = [("exact", "node.corp.test"), ("wildcard", "*.corp.test")].map(|(folder, name)| {
        format!("--tls-name node.corp.test --tls {}", pki.issue(folder, Wanted { name, ..NODE }).display())
    });
    // Before level 5, a data directory does not note whether any node has a wildcard.
    let mut recorded = Recorded::of("0.4").await;
    recorded.start(0, &Vec::from_iter(exact.split(' ')));
    recorded.start(1, &Vec::from_iter(wildcard.split(' ')));
    let fleet = &recorded.fleet;
    shows("200 OK", || page(fleet, 1, "/readyz")).await;
    succeeds(fleet, &format!("kv put k 1 {exact}")).await;
    assert!(fleet.data(0).join("WILDCARDS").exists());
}

fn openssl(folder: &Path, line: &str) -> bool {
    Command::new("openssl").args(line.split(' ')).current_dir(folder).output().expect("needs openssl").status.success()
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn a_ca_that_expires_and_a_client_that_is_refused_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let new = "req -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    let by_ca = "-CA ca.crt -CAkey ca.key";
    for line in [
        format!("{new} -x509 -subj /CN=ca -days 2 -addext basicConstraints=CA:TRUE -keyout ca.key -out ca.crt"),
        format!("{new} {by_ca} -subj /CN=n -addext subjectAltName=DNS:node.meridian -keyout tls.key -out tls.crt"),
        format!("{new} -subj /CN=app -keyout app.key -out app.csr"),
    ] {
        assert!(openssl(folder.path(), &line), "{line}");
    }
    // From OpenSSL 3.2 on, version 1 needs this option.
    let of_version_1 =
        ["req -config /dev/null -x509v1", "x509 -req"].map(|sign| format!("{sign} {by_ca} -in app.csr -out app.crt"));
    assert!(of_version_1.iter().any(|line| openssl(folder.path(), line)));
    let ports = Ports::reserve();
    let etcd = ports.address(0);
    let tls = folder.path().to_str().unwrap();
    let fleet = Fleet::unformed(1, &["--tls", tls, "--etcd-listen", &etcd]).await;
    succeeds(&fleet, &format!("init --replicas 1 --tls {tls}")).await;
    shows("the CA in ca.crt expires within", || doctor(&fleet, &format!("--tls {tls}"))).await;
    shows("its certificate is not of X.509 version 3", || {
        openssl(folder.path(), &format!("s_client -connect {etcd} -cert app.crt -key app.key"));
        fleet.log_of(0)
    })
    .await;
    assert!(fleet.log_of(0).contains("from=127.0.0.1:"));
}
