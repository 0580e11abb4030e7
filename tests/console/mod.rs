//! The web console in a browser: `pages.mjs` looks at every page of a real cluster in headless Chromium.
//!
//! The cluster runs in this process, as in `meridian dev`. The script asks for what the browser cannot do itself, such as
//! writing rows or killing a node, by a line `do: WHAT`, and goes on when it has read a line.
//!
//! The test needs the programs `chromium`, `node` and `npm`. It installs the two packages in `package.json` into the build
//! folder. `SHOTS=FOLDER cargo test --test binary console:: -- --ignored` keeps a picture of every page.

use crate::processes::{
    fleet::{meridian, patient_client},
    turns::{self, Share},
};
use meridian::{
    client::{Consistency, Guard},
    node::config::NodeConfig,
    proto::v1::{self, Right},
    server::dev::{DevCluster, DevConfig, Switch},
};
use sha2::{Digest as _, Sha256};
use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::Duration,
};
use tempfile::TempDir;
use tokio::sync::mpsc;

/// Installs the packages of the test, unless they are there from an earlier run. Returns their folder.
fn packages() -> PathBuf {
    let (here, folder) = (Path::new("tests/console"), Path::new(env!("CARGO_TARGET_TMPDIR")).join("console"));
    fs::create_dir_all(&folder).unwrap();
    let lock = fs::read(here.join("package-lock.json")).unwrap();
    let installed = folder.join("installed");
    if fs::read(&installed).is_ok_and(|known| known == lock) {
        return folder;
    }
    for file in ["package.json", "package-lock.json"] {
        fs::copy(here.join(file), folder.join(file)).unwrap();
    }
    let arguments = ["ci", "--ignore-scripts", "--no-audit", "--no-fund"];
    let output = Command::new("npm").args(arguments).current_dir(&folder).output().expect("this test needs npm");
    assert!(output.status.success(), "npm ci: {}", String::from_utf8_lossy(&output.stderr));
    fs::write(installed, lock).unwrap();
    folder
}

/// Rows with keys and values that would do harm if a page took them for HTML.
const HARMFUL: &[&str] = &["<img src=x onerror=hacked=1>", "\"'><script>hacked=1</script>", "\u{202e}txt.exe\0"];

/// Returns the lock that it has taken.
async fn fill(cluster: &DevCluster) -> Guard {
    let client = patient_client(cluster.addresses()).connect().await.unwrap();
    let rows = client.keyspace("default");
    for text in HARMFUL {
        rows.put(format!("bad/{text}"), *text).await.unwrap();
    }
    for row in 0..120 {
        rows.put(format!("user/{row:03}"), format!("{row}").repeat(row)).await.unwrap();
    }
    let mut plain = v1::kv_client::KvClient::connect(format!("http://{}", cluster.addresses()[0])).await.unwrap();
    plain.get(v1::GetRequest { keyspace: "none".into(), key: "k".into(), options: None }).await.unwrap_err();
    let split = |at: &'static str| v1::SplitPartitionRequest { at: at.into(), ..Default::default() };
    client.admin().split_partition(split("user/040")).await.unwrap();
    client.admin().split_partition(split("user/080")).await.unwrap();
    let levels = [Consistency::Linearizable, Consistency::Lease, Consistency::Eventual];
    for row in 0..120 {
        rows.get(format!("user/{row:03}")).consistency(levels[row % levels.len()]).await.unwrap();
    }
    let json = format!(r#"{{"id":12345678901234567890,"tags":[],"text":"{}, the end"}}"#, "long ".repeat(20_000));
    rows.put("json", json).ttl(Duration::from_secs(3_600)).await.unwrap();
    let lease = client.lease(Duration::from_secs(600)).await.unwrap();
    client.lock("zzz/nightly", &lease).holder("cron on h2").await.unwrap()
}

/// Two keyspaces with more pages than the console has buttons: 600 folders of 17 rows, and some odd keys.
async fn fill_folders(cluster: &DevCluster) {
    let client = patient_client(cluster.addresses()).connect().await.unwrap();
    let mut keys: Vec<Vec<u8>> = (0..10_200).map(|row| format!("day/{:03}/{row:05}", row / 17).into()).collect();
    keys.extend([b"job:1".into(), b"job:2".into(), b"\xff/raw".into()]);
    for (name, layout, partitions) in [("files", v1::Layout::Ordered, 1), ("hashed", v1::Layout::Hashed, 2)] {
        let request =
            v1::CreateKeyspaceRequest { name: name.into(), layout: layout.into(), partitions, ..Default::default() };
        client.admin().create_keyspace(request).await.unwrap();
        let rows = client.keyspace(name);
        for keys in keys.chunks(1_000) {
            let batch = keys.iter().fold(rows.batch(), |batch, key| batch.put(key.clone(), "v"));
            assert!(batch.await.unwrap().items.iter().all(Result::is_ok));
        }
    }
}

fn run_node_command(cluster: &DevCluster, command: &str) {
    let output = meridian().args(["node", command, "n2", "--endpoints", &cluster.addresses()[0]]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// A second cluster, of one node, which accepts only encrypted connections and users with a token.
async fn start_closed(data: &Path) -> (DevCluster, String) {
    let made =
        Command::new(env!("CARGO_BIN_EXE_meridian")).args(["cert", "new", "certs", "n1"]).current_dir(data).output();
    assert!(made.unwrap().status.success());
    let template = NodeConfig { tls_dir: Some(data.join("certs/node")), ..NodeConfig::default() };
    let config = DevConfig { nodes: 1, replicas: 1, template, ..DevConfig::default() };
    let cluster = DevCluster::start(config).await.unwrap();
    let admin = patient_client(cluster.addresses()).tls_dir(data.join("certs/node")).connect().await.unwrap();
    let grant = v1::Grant { right: Right::Read as i32, keyspace: "default".to_owned(), ..Default::default() };
    let token = v1::UserToken { id: "1".to_owned(), sha256: Sha256::digest("2").to_vec().into(), ..Default::default() };
    let user = v1::User { grants: vec![grant], tokens: vec![token], ..Default::default() };
    let request = v1::SetUserRequest { name: "reader".to_owned(), user: Some(user), ..Default::default() };
    admin.admin().set_user(request).await.unwrap();
    let url = format!("https://{}/console/", cluster.http_addresses()[0]);
    (cluster, url)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium, node and npm"]
async fn every_page_works_in_a_browser() {
    let packages = packages();
    let _turn = turns::take(Share::Core).await;
    let (mut cluster, data) = (DevCluster::start(DevConfig::default()).await.unwrap(), TempDir::new().unwrap());
    let (closed, closed_url) = start_closed(data.path()).await;
    let url = format!("http://{}/console/", cluster.http_addresses()[0]);
    let report = data.path().join("drill");
    let drill = [
        "drill",
        "--seed=1",
        "--seconds",
        "1",
        "--workload",
        "register",
        "--endpoints",
        &closed.addresses()[0],
        "--out",
    ];
    let mut run = Command::new(env!("CARGO_BIN_EXE_meridian"));
    run.args(drill).arg(&report).arg("--tls").arg(data.path().join("certs/node")).output().unwrap();
    let report = format!("file://{}/report.html", report.display());
    let mut script = Command::new("node");
    script.arg("tests/console/pages.mjs").args([&url, &closed_url, &report]).env("PACKAGES", packages);
    let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (lines, mut asked) = mpsc::unbounded_channel();
    let (output, mut input) = (script.stdout.take().unwrap(), script.stdin.take().unwrap());
    thread::spawn(move || BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| lines.send(line)));
    let (mut locks, (switches, mut switched)) = (Vec::new(), mpsc::channel(1));
    cluster.offer_switches(&switches);
    while let Some(line) = asked.recv().await {
        match line.strip_prefix("do: ") {
            None => println!("{line}"),
            Some(what) => {
                match what {
                    "fill" => locks.push(fill(&cluster).await),
                    "fill folders" => fill_folders(&cluster).await,
                    "make a store" => {
                        let admin = patient_client(cluster.addresses()).connect().await.unwrap().admin();
                        admin
                            .create_keyspace(v1::CreateKeyspaceRequest {
                                name: "_etcd.t1".into(),
                                ..Default::default()
                            })
                            .await
                            .unwrap();
                        admin.advance_etcd_store("_etcd.t1", 4_711).await.unwrap();
                    }
                    "drop the store" => {
                        _ = patient_client(cluster.addresses())
                            .connect()
                            .await
                            .unwrap()
                            .admin()
                            .drop_keyspace_now("_etcd.t1")
                            .await
                            .unwrap()
                    }
                    "drain n2" => run_node_command(&cluster, "drain"),
                    "resume n2" => run_node_command(&cluster, "resume"),
                    "kill the chosen node" => {
                        let Switch { address, runs } = switched.recv().await.unwrap();
                        assert!(!runs);
                        cluster.kill(cluster.addresses().iter().position(|known| *known == address).unwrap());
                    }
                    "kill another node" => (1..3).for_each(|index| cluster.kill(index)),
                    "kill the node of the page" => cluster.kill(0),
                    other => panic!("the script asks for {other}"),
                }
                writeln!(input, "done").unwrap();
            }
        }
    }
    let status = script.wait().unwrap();
    closed.stop().await;
    cluster.stop().await;
    assert!(status.success(), "see the lines above");
}
