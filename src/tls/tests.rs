use super::*;
use std::{fs, path::Path};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

#[path = "../../tests/embedded/pki.rs"]
mod pki;
use pki::{NODE, Pki, Wanted};

/// Runs `openssl` in a folder. Returns what it prints.
fn run_openssl(folder: &Path, arguments: &str) -> String {
    let output = std::process::Command::new("openssl").args(arguments.split_whitespace()).current_dir(folder).output();
    let output = output.expect("this test needs the program openssl");
    assert!(output.status.success(), "openssl {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A clock that stands still.
struct At(u64);

impl Clock for At {
    fn wall_ms(&self) -> u64 {
        self.0 * 1_000
    }

    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }

    fn cpu(&self) -> Duration {
        Duration::ZERO
    }
}

/// 1 January 2020.
const IN_2020: u64 = 1_577_836_800;

fn node(folder: PathBuf) -> Result<Arc<Certificates>, String> {
    Certificates::of_node(folder, NODE_NAME, Arc::new(SystemClock))
}

fn client(folder: Option<PathBuf>, ca_file: Option<PathBuf>, name: &str) -> Arc<Certificates> {
    Certificates::of_client(Paths { folder, ca_file }, name).unwrap()
}

fn copy(from: &Path, to: &Path) {
    fs::copy(from, to).unwrap();
}

/// Connects a client to a node. Returns what each of them got. The node sends a byte, because with TLS 1.3 a client
/// learns only then that its certificate was refused.
async fn handshake(
    client: &Certificates,
    address: &str,
    protocol: Protocol,
    node: &Certificates,
) -> (io::Result<Stream>, io::Result<Accepted>) {
    let listener = net::Listener::on_loopback().unwrap();
    let stream = net::Stream::connect(listener.local_addr().unwrap()).await.unwrap();
    let connecting = async {
        let mut stream = client.connect(stream, address, protocol).await?;
        stream.read_u8().await?;
        Ok(stream)
    };
    let accepting = async {
        let mut accepted = node.accept(listener.accept().await.unwrap().0).await?;
        accepted.stream.write_u8(1).await?;
        accepted.stream.flush().await?;
        Ok(accepted)
    };
    tokio::join!(connecting, accepting)
}

#[tokio::test]
async fn both_ends_agree_and_all_bytes_arrive() {
    let pki = Pki::new();
    let own = node(pki.issue("node", NODE)).unwrap();
    let stranger = client(None, Some(pki.path("ca.crt")), NODE_NAME);
    for (caller, protocol, is_node) in [(&own, Protocol::Frames, true), (&stranger, Protocol::Grpc, false)] {
        let (connected, accepted) = handshake(caller, "10.0.0.1:7170", protocol, &own).await;
        let (mut connected, mut accepted) = (connected.unwrap(), accepted.unwrap());
        assert_eq!((accepted.protocol, accepted.is_node), (protocol, is_node));
        let sent: Vec<u8> = (0..3_000_000_u32).map(|n| (n / 7) as u8).collect();
        let sending = async {
            connected.write_all(&sent).await.unwrap();
            connected.flush().await.unwrap();
        };
        let mut got = vec![0; sent.len()];
        let (_, read) = tokio::join!(sending, accepted.stream.read_exact(&mut got));
        assert!(read.unwrap() == sent.len() && got == sent);
    }
}

#[test]
fn wrong_files_are_refused_with_their_paths() {
    let pki = Pki::new();
    for (wanted, fault) in [
        (Wanted { name: "shop.example", ..NODE }, "tls.crt: the certificate is not for the name node.meridian"),
        (Wanted { until: "20010101", ..NODE }, "tls.crt: the certificate has expired"),
        (Wanted { uses: "serverAuth", ..NODE }, "tls.crt: the certificate must allow both uses"),
        (Wanted { uses: "clientAuth", ..NODE }, "tls.crt: the certificate must allow both uses"),
    ] {
        let error = node(pki.issue("wrong", wanted)).unwrap_err();
        assert!(error.contains(fault), "{error}");
    }
    let (good, other) = (pki.issue("node", NODE), Pki::new().issue("node", NODE));
    assert!(node(other).unwrap_err().contains("No such file"), "its files have vanished");
    let with = |change: &dyn Fn(&Path)| {
        let folder = pki.issue("changed", NODE);
        change(&folder);
        node(folder).unwrap_err()
    };
    let error = with(&|folder| copy(&good.join("tls.key"), &folder.join("tls.key")));
    assert!(error.contains("tls.key does not belong to"), "{error}");
    let error = with(&|folder| fs::write(folder.join("ca.crt"), "").unwrap());
    assert!(error.contains("ca.crt has no certificate in PEM form"), "{error}");
    let error = with(&|folder| copy(&folder.join("ca.crt"), &folder.join("tls.crt")));
    assert!(error.contains("the certificate is that of a CA"), "{error}");
    let error = with(&|folder| {
        let key = fs::read_to_string(folder.join("tls.key")).unwrap();
        fs::write(folder.join("tls.key"), key.replacen('\n', "\nProc-Type: 4,ENCRYPTED\n", 1)).unwrap();
    });
    assert!(error.contains("tls.key has a private key with a password"), "{error}");
    let error = with(&|folder| fs::File::create(folder.join("ca.crt")).unwrap().set_len(17 << 20).unwrap());
    assert!(error.contains("ca.crt: the file has more than 16 MiB"), "{error}");
    let elsewhere = Pki::new();
    let error = with(&|folder| copy(&elsewhere.path("ca.crt"), &folder.join("ca.crt")));
    assert!(error.contains("was not issued by a CA in ca.crt"), "{error}");
}

#[test]
#[ignore = "needs openssl"]
fn keys_on_a_curve_that_rustls_lacks_are_refused() {
    for (of_ca, of_node, fault) in [
        ("P-521", "P-521", None),
        ("P-256", "P-224", Some("tls.key is a kind of key that cannot be used: it must be ECDSA with P-256")),
        ("P-224", "P-256", Some("the key of the CA must be ECDSA with P-256")),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let new = |curve| format!("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:{curve} -nodes -subj /CN={curve}");
        run_openssl(dir.path(), &format!("{} -keyout ca.key -out ca.crt", new(of_ca)));
        let issued = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
                      -addext subjectAltName=DNS:node.meridian -keyout tls.key -out tls.crt";
        run_openssl(dir.path(), &format!("{} {issued}", new(of_node)));
        match (node(dir.path().to_owned()), fault) {
            (Ok(_), None) => {}
            (Err(error), Some(fault)) if error.contains(fault) => {}
            (opened, _) => panic!("a CA with {of_ca} and a node with {of_node}: {opened:?}"),
        }
    }
}

#[test]
fn a_key_that_everybody_can_read_is_refused() {
    use std::os::unix::fs::PermissionsExt as _;
    let pki = Pki::new();
    let folder = pki.issue("node", NODE);
    let set_mode = |mode| fs::set_permissions(folder.join("tls.key"), fs::Permissions::from_mode(mode)).unwrap();
    set_mode(0o644);
    let error = node(folder.clone()).unwrap_err();
    assert!(error.contains("every user of this machine can read") && error.contains("chmod o-rwx"), "{error}");
    set_mode(0o640);
    node(folder).unwrap();
}

#[tokio::test]
async fn nobody_with_a_wrong_certificate_gets_through() {
    let (pki, other) = (Pki::new(), Pki::new());
    let own = node(pki.issue("node", NODE)).unwrap();
    let foreign = node(other.issue("node", NODE)).unwrap();
    let (connected, accepted) = handshake(&own, "n1:7170", Protocol::Frames, &foreign).await;
    assert_eq!(connected.unwrap_err().to_string(), "its certificate was not issued by a CA in ca.crt");
    assert!(accepted.unwrap_err().to_string().starts_with("refuses the connection"));

    // These clients accept the node by its host name, and show a certificate that is no node's.
    let user = pki.issue("user", Wanted { name: "shop.example", ..NODE });
    let old = pki.issue("old", Wanted { until: "20210101", ..NODE });
    let old = Paths { folder: Some(old), ca_file: None };
    let both = [other.path("ca.crt"), pki.path("ca.crt")].map(|ca| fs::read(ca).unwrap()).concat();
    fs::write(pki.path("both.crt"), both).unwrap();
    let intruders = [
        (client(Some(user), None, "shop.example"), "is not for the name node.meridian"),
        (Certificates::open(old, None, NODE_NAME, false, Arc::new(At(IN_2020))).unwrap(), "has expired"),
        (client(Some(other.path("node")), Some(pki.path("both.crt")), NODE_NAME), "was not issued by a CA in ca.crt"),
    ];
    for (intruder, fault) in intruders {
        for protocol in Protocol::ALL {
            let (connected, accepted) = handshake(&intruder, "node.meridian:7170", protocol, &own).await;
            assert_eq!(accepted.unwrap_err().to_string(), format!("its certificate {fault}"));
            connected.unwrap_err();
            let (connected, accepted) = handshake(&own, "node.meridian:7170", protocol, &intruder).await;
            assert_eq!(connected.unwrap_err().to_string(), format!("its certificate {fault}"));
            accepted.unwrap_err();
        }
    }
}

#[tokio::test]
async fn a_wildcard_is_a_node_only_where_that_is_accepted() {
    const NAME: &str = "node.corp.test";
    let pki = Pki::new();
    let [exact, wildcard] = [("exact", NAME), ("wildcard", "*.corp.test")].map(|(folder, name)| {
        Certificates::of_node(pki.issue(folder, Wanted { name, ..NODE }), NAME, Arc::new(SystemClock)).unwrap()
    });
    handshake(&wildcard, "n1:1", Protocol::Frames, &wildcard).await.0.unwrap();
    handshake(&client(None, Some(pki.path("ca.crt")), NAME), "n1:1", Protocol::Grpc, &wildcard).await.0.unwrap();
    for accepts in [false, true] {
        assert_eq!(handshake(&wildcard, "n1:1", Protocol::Grpc, &exact).await.1.is_ok(), accepts);
        assert_eq!(handshake(&exact, "n1:1", Protocol::Frames, &wildcard).await.0.is_ok(), accepts);
        let listener = net::Listener::on_loopback().unwrap();
        let stream = net::Stream::connect(listener.local_addr().unwrap()).await.unwrap();
        let at_etcd_port = exact.accept_etcd(listener.accept().await.unwrap().0);
        let (_connected, accepted) = tokio::join!(wildcard.connect(stream, "n1:1", Protocol::Grpc), at_etcd_port);
        assert_eq!(accepted.unwrap().is_node, accepts);
        exact.accept_wildcards(true);
    }
}

#[tokio::test]
async fn the_key_of_the_ca_is_enough_to_check_a_node() {
    let (pki, other) = (Pki::new(), Pki::new());
    let own = node(pki.issue("node", NODE)).unwrap();
    let pin = own.pin().unwrap();
    assert_eq!(client(None, Some(pki.path("ca.crt")), NODE_NAME).pin(), Some(pin));
    let caller = Certificates::of_pin(pin, NODE_NAME).unwrap();
    handshake(&caller, "n1:7170", Protocol::Grpc, &own).await.0.unwrap();
    assert_eq!((caller.pin(), caller.reload()), (Some(pin), Ok(false)));

    // The second one also shows the certificate of the right CA, which is no secret.
    let folder = other.issue("node", NODE);
    let foreign = node(folder.clone()).unwrap();
    let shown = [folder.join("tls.crt"), pki.path("ca.crt")].map(|file| fs::read(file).unwrap()).concat();
    fs::write(folder.join("tls.crt"), shown).unwrap();
    for impostor in [foreign, node(folder).unwrap()] {
        let (connected, accepted) = handshake(&caller, "n1:7170", Protocol::Grpc, &impostor).await;
        let error = connected.unwrap_err().to_string();
        assert!(error.starts_with("its certificate was not issued by the CA that the token names"), "{error}");
        accepted.unwrap_err();
    }

    // The same checks hold as with a file.
    let user = pki.issue("user", Wanted { name: "shop.example", ..NODE });
    let user = Certificates::of_node(user, "shop.example", Arc::new(SystemClock)).unwrap();
    let error = handshake(&caller, "n1:7170", Protocol::Grpc, &user).await.0.unwrap_err();
    assert_eq!(error.to_string(), "its certificate is not for the name node.meridian");
}

#[test]
fn a_new_token_names_the_ca_of_the_node_certificate() {
    let (pki, other) = (Pki::new(), Pki::new());
    let pin = |folder| node(folder).unwrap().pin();
    let (alone, folder) = (pin(pki.issue("node", NODE)), pki.issue("both", NODE));
    let both = [other.path("ca.crt"), pki.path("ca.crt")].map(|ca| fs::read(ca).unwrap()).concat();
    fs::write(folder.join("ca.crt"), both).unwrap();
    assert!(alone.is_some() && pin(folder.clone()) == alone);
    assert_eq!(client(None, Some(folder.join("ca.crt")), NODE_NAME).pin(), None, "it may be either");
}

#[tokio::test]
async fn only_clients_accept_a_certificate_for_the_host_name() {
    let pki = Pki::new();
    let folder = pki.issue("web", Wanted { name: "db.example", ..NODE });
    let server = Certificates::of_node(folder, "db.example", Arc::new(SystemClock)).unwrap();
    let caller = client(None, Some(pki.path("ca.crt")), NODE_NAME);
    handshake(&caller, "db.example:7170", Protocol::Grpc, &server).await.0.unwrap();
    let error = handshake(&caller, "other.example:7170", Protocol::Grpc, &server).await.0.unwrap_err();
    assert_eq!(error.to_string(), "its certificate is not for the name node.meridian");
    let own = node(pki.issue("node", NODE)).unwrap();
    handshake(&own, "db.example:7170", Protocol::Frames, &server).await.0.unwrap_err();
}

#[tokio::test]
async fn a_plain_server_and_a_silent_end_are_recognized() {
    let pki = Pki::new();
    let own = node(pki.issue("node", NODE)).unwrap();
    let closed = "closed the connection: it is just starting, or does not speak TLS";
    for (answer, told) in [(b"HTTP/1.1 400 Bad Request\r\n\r\n".as_slice(), NO_TLS), (b"", closed)] {
        let listener = net::Listener::on_loopback().unwrap();
        let stream = net::Stream::connect(listener.local_addr().unwrap()).await.unwrap();
        let plain = async {
            let mut stream = listener.accept().await.unwrap().0;
            stream.write_all(answer).await.unwrap();
        };
        let (connected, ()) = tokio::join!(own.connect(stream, "n1:7170", Protocol::Grpc), plain);
        let error = connected.unwrap_err();
        assert!(speaks_no_tls(&error), "{error}");
        assert_eq!(error.to_string(), told);
    }
}

#[tokio::test]
async fn new_files_are_used_if_they_are_valid_together() {
    let pki = Pki::new();
    let folder = pki.issue("node", Wanted { until: "20300101", ..NODE });
    let own = Certificates::of_node(folder.clone(), NODE_NAME, Arc::new(At(IN_2020))).unwrap();
    assert_eq!(own.expires_in(), Some(3_653 * 24 * 3_600), "from 2020 to 2030");
    assert_eq!(own.reload(), Ok(false));

    // The new certificate comes before its key, as when somebody copies the files one by one.
    let next = pki.issue("next", Wanted { until: "20310101", ..NODE });
    fs::copy(next.join("tls.crt"), folder.join("tls.crt")).unwrap();
    assert!(own.reload().unwrap_err().contains("does not belong to"));
    assert_eq!(own.expires_in(), Some(3_653 * 24 * 3_600), "the old ones stay in use");
    handshake(&own, "n1:7170", Protocol::Frames, &own).await.0.unwrap();
    fs::copy(next.join("tls.key"), folder.join("tls.key")).unwrap();
    assert_eq!((own.reload(), own.expires_in()), (Ok(true), Some(4_018 * 24 * 3_600)));
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn openssl_gets_tls_1_3_or_1_2_and_no_ticket() {
    let pki = Pki::new();
    let own = node(pki.issue("node", NODE)).unwrap();
    let listener = net::Listener::on_loopback().unwrap();
    let port = listener.local_addr().unwrap().port();
    for (option, version) in [("-tls1_2", "TLSv1.2"), ("-servername node.meridian", "TLSv1.3")] {
        let folder = pki.path("node");
        let command =
            format!("s_client -connect 127.0.0.1:{port} {option} -alpn h2 -CAfile ca.crt -verify_return_error");
        let asked = tokio::task::spawn_blocking(move || run_openssl(&folder, &command));
        let mut accepted = own.accept(listener.accept().await.unwrap().0).await.unwrap();
        accepted.stream.shutdown().await.unwrap();
        assert_eq!((accepted.protocol, accepted.is_node), (Protocol::Grpc, false));
        let said = asked.await.unwrap();
        assert!(said.contains(version) && said.contains("ALPN protocol: h2"), "{said}");
        assert!(!said.contains("Session Ticket arrived") && !said.contains("TLS session ticket:"), "{said}");
    }
}
