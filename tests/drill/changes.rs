//! A change is in effect at every node when its command returns, also if links are slow or broken. The nodes and their
//! links are those of a drill, but each test sets its own faults.

use crate::processes::{
    etcd_json::{call, post},
    fleet::{PATIENCE, Ports, eventually, meridian, patient_client},
    turns::{self, Share, Turn},
};
use meridian::{
    client::Client,
    drill::{
        access::Access,
        cluster::Cluster,
        network::Network,
        proxy::{Mode, Proxy},
        settings::{Area, Settings},
    },
};
use serde_json::json;
use std::{collections::BTreeMap, process::Output, time::Duration};
use tempfile::TempDir;

const NODES: usize = 3;
/// The exit code for a row or a keyspace that does not exist.
const NOT_FOUND: Option<i32> = Some(3);

/// Three nodes, and a keyspace with the row `old`.
struct Setup {
    cluster: Cluster,
    /// The leader of the placement driver. It gets the commands.
    driver: usize,
    /// The leader of the keyspace, which is another node.
    far: usize,
    keyspace: String,
    ports: Ports,
    _dir: TempDir,
    _turn: Turn,
}

async fn start_cluster(ports: &Ports, dir: &TempDir) -> Cluster {
    let addresses: Vec<String> = (0..NODES).map(|index| ports.address(index)).collect();
    let mut links = BTreeMap::new();
    for from in 0..NODES {
        for to in (0..NODES).filter(|to| *to != from) {
            links.insert((from, to), Proxy::start(addresses[to].clone()).await.unwrap());
        }
    }
    let settings = Settings {
        faults: Vec::new(),
        workloads: Vec::new(),
        recreates_keyspaces: false,
        duration: Duration::ZERO,
        nodes: NODES,
        replicas: NODES as u32,
        levels: Vec::new(),
        seed: 1,
        out: dir.path().to_owned(),
        clients: 0,
        endpoints: Vec::new(),
        client: Client::builder(&addresses),
        client_options: Vec::new(),
        tls: false,
        netns: false,
        binary: env!("CARGO_BIN_EXE_meridian").into(),
        beside: None,
        feature_level: None,
    };
    let network = Network::Proxies { addresses, links, claims: Vec::new() };
    Cluster::start(&settings, dir.path(), network, Access::plain()).await.unwrap()
}

impl Setup {
    async fn start() -> Self {
        let turn = turns::take(Share::Core).await;
        let (ports, dir) = (Ports::reserve(), tempfile::tempdir().unwrap());
        let cluster = start_cluster(&ports, &dir).await;
        let keyspace = String::new();
        let mut setup = Self { cluster, driver: 0, far: 0, keyspace, ports, _dir: dir, _turn: turn };
        let admin = patient_client(setup.cluster.addresses()).connect().await.unwrap().admin();
        for number in 0..20 {
            setup.keyspace = format!("orders{number}");
            setup.ok(0, "keyspace create NAME");
            setup.ok(0, "kv put old 1 --keyspace NAME");
            let status = admin.status().await.unwrap();
            let leader = admin.partitions(&setup.keyspace).await.unwrap().partitions[0].leader;
            let index_of = |id: u64| {
                let address = &status.nodes.iter().find(|node| node.id == id)?.address;
                setup.cluster.addresses().iter().position(|known| known == address)
            };
            if let Some((driver, far)) = index_of(status.driver_leader).zip(index_of(leader)).filter(|(a, b)| a != b) {
                return Self { driver, far, ..setup };
            }
        }
        panic!("one node leads everything");
    }

    /// The node that leads neither.
    const fn third(&self) -> usize {
        NODES - self.driver - self.far
    }

    /// Runs a command that knows only this node. `NAME` stands for the keyspace.
    fn run(&self, node: usize, line: &str) -> Output {
        let options = ["--endpoints", &self.cluster.addresses()[node], "--deadline", "30s"];
        meridian().args(line.replace("NAME", &self.keyspace).split(' ')).args(options).output().unwrap()
    }

    /// Runs a command that must succeed. Returns its output and its messages.
    fn ok(&self, node: usize, line: &str) -> String {
        let output = self.run(node, line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    /// Whether the map of a node has this keyspace.
    fn knows(&self, node: usize, keyspace: &str) -> bool {
        self.ok(node, "keyspace list -o plain").lines().any(|line| line.split_whitespace().next() == Some(keyspace))
    }

    fn set_link(&mut self, from: usize, to: usize, mode: Mode) {
        self.cluster.network().unwrap().set_link(from, to, mode);
    }

    async fn heal(&mut self) {
        self.cluster.heal(Area::ALL).unwrap();
        self.cluster.wait_healthy(PATIENCE).await.unwrap();
    }

    /// Drops and creates the keyspace, and uses it at once at its old leader. Heals all links.
    async fn recreate_and_use(&mut self) {
        self.ok(self.driver, "keyspace drop NAME");
        assert!(!self.knows(self.far, &self.keyspace));
        self.ok(self.driver, "keyspace create NAME");
        let put = self.run(self.far, "kv put new 2 --keyspace NAME");
        self.heal().await;
        assert!(put.status.success(), "{put:?}");
        self.ok(self.driver, "kv get new --keyspace NAME");
        assert_eq!(self.run(self.far, "kv get old --keyspace NAME").status.code(), NOT_FOUND);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_put_after_drop_and_create_is_in_the_new_keyspace_although_a_link_stalls() {
    let mut setup = Setup::start().await;
    setup.set_link(setup.driver, setup.far, Mode::Delayed { delay: Duration::from_secs(2) });
    setup.recreate_and_use().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_put_at_etcds_port_is_in_the_new_store_although_a_link_stalls() {
    let mut setup = Setup::start().await;
    let (driver, far) = (setup.driver, setup.far);
    let etcd = setup.ports.address(NODES);
    let node = &mut setup.cluster.nodes[far];
    node.kill().unwrap();
    node.command.arguments.extend(["--etcd-listen".to_owned(), etcd.clone()]);
    setup.heal().await;
    // In base64, these keys are valid as they are.
    call(&etcd, "kv/put", &json!({ "key": "old0" }));
    setup.set_link(driver, far, Mode::Delayed { delay: Duration::from_secs(2) });
    setup.ok(driver, "keyspace drop _etcd --now");
    assert!(!setup.knows(far, "_etcd"));
    setup.ok(driver, "keyspace create _etcd");
    let put = post(&etcd, "kv/put", r#"{"key": "new0"}"#).unwrap();
    setup.heal().await;
    let all = call(&etcd, "kv/range", &json!({ "key": "AA==", "range_end": "AA==" }));
    let keys: Vec<_> = all["kvs"].as_array().into_iter().flatten().map(|kv| &kv["key"]).collect();
    // Over the stalled link, the put may also run out of time, or find no leader of the new store.
    let is_unknown = ["request timed out", "no leader"].iter().any(|why| put.contains(why)) && keys.is_empty();
    assert!(keys == ["new0"] || is_unknown, "{keys:?} after {put}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_far_node_has_each_change_when_its_command_returns() {
    let mut setup = Setup::start().await;
    let (driver, far) = (setup.driver, setup.far);
    let slow = Mode::Delayed { delay: Duration::from_millis(180) };
    for other in [driver, setup.third()] {
        setup.set_link(other, far, slow);
        setup.set_link(far, other, slow);
    }
    for name in ["users", "carts", "items"] {
        setup.ok(driver, &format!("keyspace create {name}"));
        assert!(setup.knows(far, name));
        setup.ok(far, &format!("kv put a 1 --keyspace {name}"));
    }
    setup.ok(driver, "keyspace alter NAME --history 1m");
    assert!(setup.ok(far, "keyspace list -o json").contains(r#""history_ms":60000"#));
    setup.ok(driver, "keyspace drop NAME");
    assert!(!setup.knows(far, &setup.keyspace));
    setup.ok(driver, "keyspace restore NAME --as before");
    assert!(setup.knows(far, "before"));
    setup.ok(far, "kv get old --keyspace before");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_name_is_not_given_again_while_a_living_member_lacks_the_drop_but_a_dead_one_is_only_named() {
    let mut setup = Setup::start().await;
    let (driver, far) = (setup.driver, setup.far);
    setup.ok(driver, "keyspace create spare");
    // The others still hear the node.
    for other in [driver, setup.third()] {
        setup.set_link(other, far, Mode::Disconnected);
    }
    assert!(setup.ok(driver, "keyspace drop NAME").contains("these nodes have not confirmed the change"));
    setup.ok(driver, "keyspace drop spare");
    for line in ["keyspace create NAME", "keyspace restore spare --as NAME"] {
        let refused = setup.run(driver, line);
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(!refused.status.success() && said.contains("NODE_NEEDED") && said.contains("not free yet"), "{said}");
    }
    assert!(!setup.knows(driver, &setup.keyspace));

    setup.cluster.nodes[far].kill().unwrap();
    let said = eventually(PATIENCE, "the name is free once nobody hears the node", || async {
        let created = setup.run(driver, "keyspace create NAME");
        let said = String::from_utf8_lossy(&created.stderr).into_owned();
        if created.status.success() { Ok(said) } else { Err(said) }
    })
    .await;
    assert!(said.contains("these nodes have not confirmed the change"), "{said}");
    setup.heal().await;
    setup.ok(driver, "keyspace create other");
    assert_eq!(setup.run(far, "kv get old --keyspace NAME").status.code(), NOT_FOUND);
}
