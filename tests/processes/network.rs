//! Encrypted clusters of processes: commands of operators and users, and what strangers could learn.

use super::{
    advice::command_in,
    fleet::{Fleet, PATIENCE, eventually, meridian, patient_client},
    membership::replace::copy,
    storage::host::shows,
};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http::Request;
use meridian::{
    client::{Builder, ErrorKind},
    node::config::HTTP_PORT_OFFSET,
    proto::v1,
    tls::{Certificates, NODE_NAME, Paths, Protocol},
};
use parking_lot::Mutex;
use prost::Message as _;
use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Output,
    sync::Arc,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};

/// An encrypted cluster, with certificates that `meridian cert` has made.
struct Encrypted {
    fleet: Fleet,
    certs: TempDir,
}

impl Encrypted {
    async fn start(nodes: usize, settings: &[&str]) -> Self {
        let cluster = Self::unformed(nodes, settings).await;
        let admin = cluster.builder().tls_dir(cluster.folder()).connect().await.unwrap().admin();
        assert!(admin.init(nodes as u32).await.unwrap().created);
        eventually(PATIENCE, "a healthy cluster", || async {
            let status = admin.status().await.map_err(|error| error.to_string())?;
            let alive = status.nodes.iter().filter(|node| node.alive).count();
            if status.healthy && alive == nodes { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
        cluster
    }

    /// Starts nodes that do not form a cluster yet.
    async fn unformed(nodes: usize, settings: &[&str]) -> Self {
        let certs = tempfile::tempdir().unwrap();
        let made = meridian().args(["cert", "new", "certs", "n1"]).current_dir(certs.path()).output().unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let folder = certs.path().join("certs/node");
        let settings = [&["--tls", folder.to_str().unwrap()], settings].concat();
        Self { fleet: Fleet::unformed(nodes, &settings).await, certs }
    }

    /// The folder with the node certificate.
    fn folder(&self) -> PathBuf {
        self.certs.path().join("certs/node")
    }

    fn builder(&self) -> Builder {
        patient_client(self.fleet.addresses()).deadline(PATIENCE)
    }

    /// Runs a command that has a node certificate. Returns its standard output.
    fn admin(&self, words: &[&str]) -> String {
        let output = self.fleet.ok(&[words, &["--tls", self.folder().to_str().unwrap()]].concat());
        String::from_utf8(output).unwrap().trim().to_owned()
    }

    /// Runs a command that has only a token.
    fn user(&self, words: &[&str], token: &str) -> Output {
        let endpoints = self.fleet.addresses().join(",");
        meridian().args(words).args(["--endpoints", &endpoints]).env("MERIDIAN_TOKEN", token).output().unwrap()
    }

    /// Sends a request as a program in another language does. Returns the gRPC status.
    async fn call(&self, method: &str, token: &str, message: Vec<u8>) -> String {
        let paths = Paths { folder: None, ca_file: Some(self.folder().join("ca.crt")) };
        let (certificates, address) = (Certificates::of_client(paths, NODE_NAME).unwrap(), self.fleet.address(0));
        let stream = TcpStream::connect(&address).await.unwrap();
        let stream = certificates.connect(stream.into(), &address, Protocol::Grpc).await.unwrap();
        let (calls, connection) = h2::client::handshake(stream).await.unwrap();
        meridian::env::spawn(connection);
        let request = Request::post(format!("https://node.meridian/meridian.v1.Kv/{method}"))
            .header("te", "trailers")
            .header("content-type", "application/grpc")
            .header("authorization", format!("Bearer {token}"));
        let (answer, mut body) = calls.ready().await.unwrap().send_request(request.body(()).unwrap(), false).unwrap();
        let framed = [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat();
        body.send_data(framed.into(), true).unwrap();
        let (head, mut body) = answer.await.unwrap().into_parts();
        while body.data().await.is_some() {}
        let trailers = body.trailers().await.unwrap().unwrap_or_default();
        let status = head.headers.get("grpc-status").or_else(|| trailers.get("grpc-status"));
        status.unwrap().to_str().unwrap().to_owned()
    }
}

/// The metrics of a node.
async fn metrics(fleet: &Fleet, index: usize) -> String {
    let address: SocketAddr = fleet.address(index).parse().unwrap();
    let mut stream = TcpStream::connect((address.ip(), address.port() + HTTP_PORT_OFFSET)).await.unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: n1\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

/// Waits until a node says in its metrics whether strangers can use it.
async fn is_open(fleet: &Fleet, expected: bool) {
    eventually(PATIENCE, "the metric", || async {
        let metrics = metrics(fleet, 0).await;
        let is_named = |by| metrics.contains(&format!("meridian_cluster_open{{by=\"{by}\"}} {}", u8::from(expected)));
        if is_named("plain") && is_named("anonymous") { Ok(()) } else { Err(metrics) }
    })
    .await;
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[output.stdout.as_slice(), &output.stderr].concat()).into_owned()
}

#[tokio::test]
async fn a_user_needs_only_the_token() {
    let cluster = Encrypted::start(1, &[]).await;
    let token = cluster.admin(&["user", "add", "shop", "--write", "default"]);
    assert_eq!(token.split('.').count(), 4, "it names the CA");
    let put = cluster.user(&["kv", "put", "k", "v"], &token);
    assert!(put.status.success(), "{}", text(&put));
    let (without_ca, _) = token.rsplit_once('.').unwrap();
    assert!(text(&cluster.user(&["kv", "get", "k"], without_ca)).contains("accepts only encrypted connections"));
    let damaged = format!("{without_ca}.{}", "0".repeat(64));
    let refused = text(&cluster.user(&["kv", "get", "k"], &damaged));
    assert!(refused.contains("was not issued by the CA that the token names"), "{refused}");

    // A token that a user has made names the same CA. A file with its certificate takes precedence.
    let boss = cluster.admin(&["user", "add", "boss", "--admin", "*"]);
    let more = cluster.user(&["user", "token", "shop", "-o", "plain"], &boss);
    let more = String::from_utf8(more.stdout).unwrap();
    assert_eq!(more.trim().rsplit_once('.').unwrap().1, token.rsplit_once('.').unwrap().1);
    let client = cluster.builder().token(damaged).ca_file(cluster.folder().join("ca.crt")).connect().await.unwrap();
    assert_eq!(client.keyspace("default").get("k").await.unwrap().unwrap().value, "v");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn tokens_stay_valid_while_the_ca_is_replaced_again_and_again() {
    let mut cluster = Encrypted::start(1, &[]).await;
    let mut tokens = vec![cluster.admin(&["user", "add", "shop", "--write", "default"])];
    // The node reads the folder that `cert renew` reads, too. So the steps go to a copy.
    let own = cluster.certs.path().join("own");
    let copy = |from: &Path, to: &Path| {
        fs::create_dir_all(to).unwrap();
        for file in ["tls.crt", "tls.key", "ca.crt"] {
            fs::copy(from.join(file), to.join(file)).unwrap();
        }
    };
    copy(&cluster.folder(), &own.join("node"));
    fs::copy(cluster.certs.path().join("certs/ca.key"), own.join("ca.key")).unwrap();
    let renew = |flags: &[&str]| {
        assert!(meridian().args(["cert", "renew"]).arg(&own).args(flags).output().unwrap().status.success())
    };
    for _ in 0..2 {
        renew(&[]);
        for step in ["1-trust-both", "2-new-certificate", "3-trust-new"] {
            // A running node would read the files only after a minute.
            cluster.fleet.kill_all();
            copy(&own.join("renewal").join(step), &cluster.folder());
            cluster.fleet.start_all();
            for token in &tokens {
                let client = cluster.builder().token(token).connect().await.unwrap();
                client.keyspace("default").put("k", step).await.unwrap();
            }
            tokens.push(cluster.admin(&["user", "token", "shop", "-o", "plain"]));
        }
        renew(&["--finish"]);
        renew(&["--keep-ca"]);
    }
    let named: std::collections::BTreeSet<_> = tokens.iter().map(|token| token.split('.').nth(3).unwrap()).collect();
    assert_eq!(named.len(), 3, "new tokens name the new CA");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_client_certificate_that_expires_is_renewed_as_advised() {
    let cluster = Encrypted::start(1, &[]).await;
    let certs = cluster.certs.path().join("certs");
    let own = certs.join("program");
    copy(&cluster.folder(), &own);
    let key_in = |path: PathBuf| rcgen::KeyPair::from_pem(&fs::read_to_string(path).unwrap()).unwrap();

    // `meridian cert` makes no certificate for a week.
    let ca_key = key_in(certs.join("ca.key"));
    let digest = <sha2::Sha256 as sha2::Digest>::digest(rcgen::PublicKeyData::subject_public_key_info(&ca_key));
    let mut ca = rcgen::CertificateParams::default();
    ca.distinguished_name.push(
        rcgen::DnType::CommonName,
        format!("Meridian CA {:08x}", u32::from_be_bytes(*digest.first_chunk().unwrap())),
    );
    let mut short = rcgen::CertificateParams::new([NODE_NAME.to_owned()]).unwrap();
    short.distinguished_name.push(rcgen::DnType::CommonName, NODE_NAME);
    short.not_after = rcgen::date_time_ymd(1970, 1, 8) + std::time::UNIX_EPOCH.elapsed().unwrap();
    let signed = short.signed_by(&key_in(own.join("tls.key")), &rcgen::Issuer::new(ca, ca_key)).unwrap();
    fs::write(own.join("tls.crt"), signed.pem()).unwrap();

    let doctor = || text(&cluster.fleet.run(&["cluster", "doctor", "--tls", own.to_str().unwrap()]));
    let program = cluster.builder().tls_dir(&own).connect().await.unwrap();
    shows("cert renew", doctor).await;
    cluster.fleet.follow(&command_in(&doctor(), "cert renew").replace("DIR", certs.to_str().unwrap()));
    drop(program);
    eventually(PATIENCE, "the end of the warning", || async {
        let said = doctor();
        if said.contains("no problems") && !said.contains("cert renew") { Ok(()) } else { Err(said) }
    })
    .await;
}

#[tokio::test]
async fn strangers_cannot_form_the_cluster_of_nodes_with_certificates() {
    let cluster = Encrypted::unformed(1, &[]).await;
    let stranger = cluster.builder().ca_file(cluster.folder().join("ca.crt")).connect().await.unwrap();
    let error = stranger.admin().init(1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    cluster.admin(&["init", "--replicas", "1"]);
    is_open(&cluster.fleet, false).await;
    drop(cluster);
    is_open(&Fleet::start(1, &[]).await, true).await;
}

/// Collects the log of this process.
#[derive(Clone, Default)]
struct Collected(Arc<Mutex<Vec<u8>>>);

impl io::Write for Collected {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The files below a folder, with their content.
fn files(folder: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    entries
        .flat_map(|path| if path.is_dir() { files(&path) } else { vec![(path.clone(), fs::read(&path).unwrap())] })
        .collect()
}

/// Uses a token for everything, with the most detailed logs, and looks for it afterwards.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /proc")]
#[cfg_attr(all(target_os = "linux", not(feature = "slow-tests")), ignore = "slow")]
async fn tokens_keys_and_values_do_not_leak() {
    const KEY: &str = "marked-key";
    const VALUE: &str = "marked-value";
    // Release builds have no other log lines.
    const LEVEL: &str = if cfg!(debug_assertions) { "TRACE" } else { "INFO" };
    let log = Collected::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_env_filter("trace").with_writer(move || writer.clone()).finish();
    let _logged = tracing::subscriber::set_default(subscriber);
    let mut cluster = Encrypted::start(3, &["--set", "log.level=trace"]).await;
    let token = cluster.admin(&["user", "add", "shop", "--write", "default"]);
    let secret = token.split('.').nth(2).unwrap().to_owned();

    // What the commands and the library say, also when they fail.
    let mut said = Vec::new();
    for (words, token) in [
        (&["kv", "put", KEY, VALUE][..], token.as_str()),
        (&["kv", "put", KEY, VALUE, "--keyspace", "other"], &token),
        (&["user", "list"], &token),
        (&["cluster", "status"], &token),
        (&["kv", "get", KEY], &token.replace("mrd1.", "mrd1.f")),
        (&["kv", "get", KEY], &token.replace("mrd1.", "")),
        (&["kv", "get", KEY], &token[..token.len() - 1]),
    ] {
        said.push(text(&cluster.user(words, token)));
    }
    let builder = cluster.builder().token(&token);
    said.push(format!("{builder:?}"));
    let client = builder.connect().await.unwrap();
    said.push(format!("{client:?}"));
    let rows = client.keyspace("default");
    rows.put(KEY, VALUE).return_previous().await.unwrap();
    assert_eq!(rows.get(KEY).await.unwrap().unwrap().value, VALUE);
    assert_eq!(rows.scan(..).rows().try_collect::<Vec<_>>().await.unwrap().len(), 1);
    said.push(format!("{:?}", client.keyspace("other").put(KEY, VALUE).await.unwrap_err()));
    said.push(format!("{:?}", rows.increment(KEY, 1).await.unwrap_err()));
    let wrong = token.replace(&secret, &format!("{secret}0"));
    let error = cluster.builder().token(&wrong).connect().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated);
    said.push(format!("{error:?} {error}"));
    let (key, value) = (Bytes::from(KEY), Bytes::from(VALUE));
    let put = v1::PutRequest { key: key.clone(), value, ..Default::default() }.encode_to_vec();
    assert_eq!(cluster.call("Put", &token, put.clone()).await, "0");
    assert_eq!(cluster.call("Put", &wrong, put).await, "16");
    let count = v1::CountRequest { prefix: key, ..Default::default() }.encode_to_vec();
    assert_eq!(cluster.call("Count", &token, count).await, "0");
    cluster.admin(&["user", "revoke", "shop"]);
    said.push(format!("{:?}", rows.get(KEY).await.unwrap_err()));

    assert!(said.iter().all(|said| !said.contains(&secret)), "{said:?}");

    let mut seen = Vec::new();
    for index in 0..3 {
        seen.push((format!("metrics of node {index}"), metrics(&cluster.fleet, index).await.into_bytes()));
        let arguments = fs::read(format!("/proc/{}/cmdline", cluster.fleet.process(index))).unwrap();
        seen.push((format!("arguments of node {index}"), arguments));
        assert!(cluster.fleet.terminate(index).await.success());
        let log = cluster.fleet.log_of(index);
        assert!(log.contains(LEVEL) && log.contains("audit: "), "the log has everything");
        seen.push((format!("log of node {index}"), log.into_bytes()));
    }
    let log = std::mem::take(&mut *log.0.lock());
    assert!(
        memchr::memmem::find(&log, LEVEL.as_bytes()).is_some() || !cfg!(debug_assertions),
        "the log has everything"
    );
    seen.push(("log of the library".to_owned(), log));
    let has = |content: &[u8], secret: &str| memchr::memmem::find(content, secret.as_bytes()).is_some();
    for (place, content) in &seen {
        for secret in [&secret, KEY, VALUE] {
            assert!(!has(content, secret), "{secret}: {place}");
        }
    }
    let data = (0..3).flat_map(|index| files(&cluster.fleet.data(index)));
    let with_rows = data.inspect(|(path, content)| assert!(!has(content, &secret), "{}", path.display()));
    assert!(with_rows.filter(|(_, content)| has(content, VALUE)).count() >= 3, "the search finds the rows");
}
