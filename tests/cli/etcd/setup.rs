//! A cluster beside real etcds, for the tests of `meridian etcd import`.

use super::{Running, command, run, start, wait_until};
use serde_json::{Value, json};
use std::{
    cell::RefCell,
    fs::{self, File},
    net::TcpListener,
    process::Stdio,
};
use tempfile::TempDir;

/// A cluster, and a folder in which all commands run.
pub(super) struct Setup {
    _cluster: Running,
    pub(super) dir: TempDir,
    nodes: String,
    /// The flags with which etcdctl reaches the default store.
    pub(super) store: String,
}

/// An etcd with one member.
pub(super) struct Etcd {
    _process: Running,
    /// The flags with which etcdctl reaches it.
    pub(super) flags: String,
}

/// An import that runs beside the test.
pub(super) struct Importing<'a> {
    setup: &'a Setup,
    process: RefCell<Running>,
}

/// Each test has a host of its own, so that nothing takes the port while its etcd is down.
pub(super) fn free_address(host: &str) -> String {
    TcpListener::bind((host, 0)).unwrap().local_addr().unwrap().to_string()
}

impl Setup {
    pub(super) fn new() -> Self {
        Self::with(tempfile::tempdir().unwrap(), "")
    }

    /// `flags` are those of `meridian dev`.
    pub(super) fn with(dir: TempDir, flags: &str) -> Self {
        let (cluster, [nodes, port, _]) = start(dir.path(), flags);
        Self { _cluster: cluster, dir, nodes, store: format!("--endpoints {port}") }
    }

    /// One node with these flags of `meridian start`. In them, `PORT` stands for the address of the default store.
    pub(super) fn of_node(host: &str, flags: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [nodes, port] =
            [0; 2].map(|_| TcpListener::bind((host, 0)).unwrap()).map(|port| port.local_addr().unwrap().to_string());
        let line =
            format!("meridian start --data node --listen {nodes} --http 127.0.0.1:0 {}", flags.replace("PORT", &port));
        let node = Running(command(dir.path(), &line).stderr(Stdio::null()).spawn().unwrap());
        let setup = Self { _cluster: node, dir, nodes, store: format!("--endpoints {port}") };
        wait_until("the node starts", || setup.meridian("init --replicas 1").is_ok());
        setup
    }

    pub(super) fn meridian(&self, words: &str) -> Result<String, String> {
        run(self.dir.path(), &format!("meridian {words} --endpoints {}", self.nodes))
    }

    pub(super) fn etcdctl(&self, flags: &str, words: &str) -> Result<String, String> {
        run(self.dir.path(), &format!("etcdctl --dial-timeout 20s --command-timeout 20s {flags} {words}"))
    }

    /// Before etcd 3.5, etcdctl had the commands for files.
    pub(super) fn etcdutl(&self, words: &str) -> Result<String, String> {
        let has_etcdutl = command(self.dir.path(), "etcdutl version").output().is_ok();
        run(self.dir.path(), &format!("{} {words}", if has_etcdutl { "etcdutl" } else { "etcdctl" }))
    }

    /// Starts an etcd with the folder `data`. Its cluster id follows from `cluster`.
    pub(super) fn etcd(&self, data: &str, cluster: &str, address: &str) -> Etcd {
        self.etcd_with(
            &format!("--data-dir {data} --initial-cluster-token {cluster} --max-txn-ops 10000"),
            &format!("http://{address}"),
            "",
        )
    }

    pub(super) fn etcd_with(&self, flags: &str, url: &str, client_flags: &str) -> Etcd {
        let line = format!(
            "etcd {flags} --listen-client-urls {url} --advertise-client-urls {url} --listen-peer-urls http://127.0.0.1:0 \
             --heartbeat-interval 10 --election-timeout 100 --bcrypt-cost 4"
        );
        self.serve(&line, format!("--endpoints {url} {client_flags}"))
    }

    /// Runs a command that starts an etcd, and waits until etcdctl reaches it with these flags.
    pub(super) fn serve(&self, line: &str, flags: String) -> Etcd {
        let spawned = command(self.dir.path(), line).stderr(Stdio::null()).spawn();
        let process = Running(spawned.expect("these tests need the program etcd (Debian: etcd-server)"));
        // Each attempt waits for a connection by itself.
        assert!((0..3).any(|_| self.etcdctl(&flags, "get ready").is_ok()), "this etcd does not answer: {line}");
        Etcd { _process: process, flags }
    }

    /// Executes operations such as `put a 1` in one transaction.
    pub(super) fn transact(&self, etcd: &Etcd, operations: impl IntoIterator<Item = String>) {
        let file = self.dir.path().join("txn");
        fs::write(&file, format!("\n{}\n\n\n", Vec::from_iter(operations).join("\n"))).unwrap();
        let line = format!("etcdctl --command-timeout 20s {} txn", etcd.flags);
        let output = command(self.dir.path(), &line).stdin(File::open(file).unwrap()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    /// Returns the id of a new lease.
    pub(super) fn grant(&self, etcd: &Etcd, ttl_s: u32) -> String {
        self.etcdctl(&etcd.flags, &format!("lease grant {ttl_s}")).unwrap().split(' ').nth(1).unwrap().to_owned()
    }

    /// The revision, and the keys with all their fields.
    pub(super) fn content(&self, flags: &str) -> (i64, Value) {
        let mut all: Value = serde_json::from_str(&self.etcdctl(flags, "get ! --from-key -w json").unwrap()).unwrap();
        (all["header"]["revision"].as_i64().unwrap(), all["kvs"].take())
    }

    /// Runs an import that opens its store. The exit code must agree with the verdict.
    pub(super) fn import(&self, words: &str) -> Value {
        let line = format!("meridian etcd import {words} -o json --endpoints {}", self.nodes);
        let done = command(self.dir.path(), &line).stdout(Stdio::piped()).output().unwrap();
        let result: Value = serde_json::from_slice(&done.stdout).unwrap_or_else(|_| panic!("{done:?}"));
        assert_eq!(done.status.code(), Some(if result["safe_to_switch"] == true { 0 } else { 4 }), "{done:?}");
        result
    }

    pub(super) fn refused(&self, words: &str, why: &str) {
        let message = self.meridian(words).unwrap_err();
        assert!(message.contains(why), "{words}: {message}");
    }

    pub(super) fn begin_import(&self, words: &str) -> Importing<'_> {
        let line = format!("meridian etcd import {words} --endpoints {}", self.nodes);
        let messages = File::create(self.dir.path().join("messages")).unwrap();
        let process = Running(command(self.dir.path(), &line).stderr(messages).spawn().unwrap());
        Importing { setup: self, process: RefCell::new(process) }
    }

    /// Waits until the only store has this many keys and leases.
    pub(super) fn wait_for(&self, keys: u64, leases: u64) {
        wait_until(&format!("the store has {keys} keys and {leases} leases"), || {
            self.counts() == json!([keys, leases])
        });
    }

    pub(super) fn counts(&self) -> Value {
        let store: Value = serde_json::from_str(&self.meridian("etcd list -o json").unwrap()).unwrap_or_default();
        json!([store["figures"]["keys"], store["figures"]["leases"]])
    }
}

impl Importing<'_> {
    pub(super) fn messages(&self) -> String {
        fs::read_to_string(self.setup.dir.path().join("messages")).unwrap()
    }

    pub(super) fn exit_code(&self) -> Option<i32> {
        self.process.borrow_mut().0.try_wait().unwrap().and_then(|status| status.code())
    }

    pub(super) fn wait_for(&self, text: &str) {
        wait_until(text, || self.exit_code().is_some() || self.messages().contains(text));
        assert!(self.messages().contains(text), "{}", self.messages());
    }

    /// Writes a key again and again until the import ends. Returns its exit code.
    pub(super) fn write_until_it_ends(&self, etcd: &Etcd) -> Option<i32> {
        wait_until("the import ends", || {
            self.setup.etcdctl(&etcd.flags, "put busy yes").unwrap();
            self.exit_code().is_some()
        });
        self.exit_code()
    }
}
