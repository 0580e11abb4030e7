//! `meridian cert`: files as another program sees them. rustls checks the certificates, and in one test `openssl`.

use super::backups::Running;
use serde_json::Value;
use std::{
    fs,
    io::{self, BufRead as _, BufReader},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::{Command, Output, Stdio},
    sync::Arc,
};
use tokio_rustls::rustls::{
    RootCertStore,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier as _},
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, UnixTime, pem::PemObject as _},
    server::WebPkiClientVerifier,
};

/// Runs `meridian cert` in a folder.
fn cert(dir: &Path, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
    command.arg("cert").args(line.split(' ')).current_dir(dir).env_remove("MERIDIAN_OUTPUT").output().unwrap()
}

fn ok(dir: &Path, line: &str) -> String {
    let output = cert(dir, line);
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn json(dir: &Path, line: &str) -> Value {
    serde_json::from_str(&ok(dir, &format!("{line} -o json"))).unwrap()
}

/// Runs a command that fails. Returns its exit code and standard error.
fn error(dir: &Path, line: &str) -> (i32, String) {
    let output = cert(dir, line);
    assert!(output.stdout.is_empty(), "{line}");
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

/// Whether a machine that trusts the CAs in a file accepts a certificate for a name, from a server and from a client.
type Judge = fn(certificate: &Path, authorities: &Path, name: &str) -> bool;

fn rustls_accepts(certificate: &Path, authorities: &Path, name: &str) -> bool {
    let mut roots = RootCertStore::empty();
    CertificateDer::pem_file_iter(authorities).unwrap().for_each(|authority| roots.add(authority.unwrap()).unwrap());
    let (roots, provider) = (Arc::new(roots), Arc::new(aws_lc_rs::default_provider()));
    let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone()).build().unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(roots, provider).build().unwrap();
    let (certificate, now) = (CertificateDer::from_pem_file(certificate).unwrap(), UnixTime::now());
    servers.verify_server_cert(&certificate, &[], &name.try_into().unwrap(), &[], now).is_ok()
        && clients.verify_client_cert(&certificate, &[], now).is_ok()
}

fn openssl_accepts(certificate: &Path, authorities: &Path, name: &str) -> bool {
    let option = if name.parse::<std::net::IpAddr>().is_ok() { "-verify_ip" } else { "-verify_hostname" };
    ["sslserver", "sslclient"].into_iter().all(|purpose| {
        let mut openssl = Command::new("openssl");
        openssl.args(["verify", "-x509_strict", "-no-CApath", "-no-CAstore", option, name, "-purpose", purpose]);
        openssl.arg("-CAfile").args([authorities, certificate]);
        openssl.output().expect("this test needs the program openssl").status.success()
    })
}

/// Asks about the certificate in one folder, with the CAs in another.
fn is_accepted(judge: Judge, dir: &Path, folder: &str, trusting: &str, name: &str) -> bool {
    judge(&dir.join(folder).join("tls.crt"), &dir.join(trusting).join("ca.crt"), name)
}

#[test]
#[ignore = "needs openssl"]
fn openssl_judges_the_certificates_as_rustls_does() {
    names_are_valid(openssl_accepts);
    renewal_keeps_the_ca(openssl_accepts);
    steps_accept_each_other(openssl_accepts);
}

#[test]
fn certificates_are_valid_for_their_names_as_servers_and_as_clients() {
    names_are_valid(rustls_accepts);
}

fn names_are_valid(judge: Judge) {
    let dir = tempfile::tempdir().unwrap();
    let made = json(dir.path(), "new certs n1 *.example.com 10.0.0.1");
    assert_eq!(made["names"], serde_json::json!(["node.meridian", "n1", "*.example.com", "10.0.0.1"]));
    assert_eq!((&made["changed"], &made["folders"][0]), (&true.into(), &"certs/node".into()));
    assert_eq!(ok(dir.path(), "node certs n4 ::1 -o plain"), "certs/n4\n");
    for (folder, name, is_valid) in [
        ("node", "node.meridian", true),
        ("node", "n1", true),
        ("node", "db.example.com", true),
        ("node", "10.0.0.1", true),
        ("node", "n4", false),
        ("n4", "node.meridian", true),
        ("n4", "n4", true),
        ("n4", "::1", true),
        ("n4", "n1", false),
    ] {
        let accepted = is_accepted(judge, dir.path(), &format!("certs/{folder}"), "certs/node", name);
        assert_eq!(accepted, is_valid, "{folder}: {name}");
    }
    for (file, mode) in [("ca.key", 0o600), ("node/tls.key", 0o600), ("n4/tls.key", 0o600), ("node/tls.crt", 0o644)] {
        let found = fs::metadata(dir.path().join("certs").join(file)).unwrap().permissions().mode() & 0o777;
        assert_eq!(found & !0o022, mode, "{file}: {found:o}");
    }
}

#[test]
fn existing_certificates_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    ok(dir.path(), "new certs n1 n2");
    let files = || {
        let read = |file: &str| fs::read(dir.path().join("certs").join(file)).unwrap();
        ["ca.key", "node/tls.key", "node/tls.crt", "node/ca.crt"].map(read)
    };
    let before = files();
    let again = ok(dir.path(), "new certs n2");
    assert!(again.contains("nothing was changed") && again.contains("certs/node"), "{again}");
    assert_eq!(json(dir.path(), "new certs n2 n1")["changed"], false);
    let (code, stderr) = error(dir.path(), "new certs n1 n4");
    assert!(code == 1 && stderr.contains("not valid for n4") && stderr.contains("cert node"), "{code}: {stderr}");
    ok(dir.path(), "node certs n4");
    assert_eq!(json(dir.path(), "node certs n4")["changed"], false);
    assert_eq!(files(), before);
}

#[test]
fn certificates_are_renewed_without_another_ca() {
    renewal_keeps_the_ca(rustls_accepts);
}

fn renewal_keeps_the_ca(judge: Judge) {
    let dir = tempfile::tempdir().unwrap();
    ok(dir.path(), "new certs n1");
    ok(dir.path(), "node certs n4");
    let files = ["ca.key", "node/ca.crt", "node/tls.crt", "node/tls.key", "n4/tls.crt", "n4/tls.key"];
    let read = || files.map(|file| fs::read(dir.path().join("certs").join(file)).unwrap());
    let before = read();
    let renewed = ok(dir.path(), "renew certs --keep-ca");
    assert!(renewed.contains("for node.meridian, n1") && renewed.contains("for node.meridian, n4"), "{renewed}");
    let changed: Vec<&str> = files
        .iter()
        .zip(before.iter().zip(read()))
        .filter(|(_, (old, new))| *old != new)
        .map(|(file, _)| *file)
        .collect();
    assert_eq!(changed, files[2..], "only the certificates and their keys");
    for folder in ["node", "n4"] {
        assert!(is_accepted(judge, dir.path(), &format!("certs/{folder}"), "certs/node", "node.meridian"));
    }
    assert_eq!(error(dir.path(), "renew certs --keep-ca --finish").0, 2);
}

#[test]
fn a_renewal_covers_users_and_names_those_that_it_cannot_renew() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for made in ["new certs n1", "user certs kube", "user certs shop", "new other n1", "user other foreign"] {
        ok(dir, made);
    }
    let users = dir.join("certs/users");
    fs::rename(dir.join("other/users/foreign"), users.join("foreign")).unwrap();
    fs::rename(users.join("shop"), users.join("renamed")).unwrap();
    fs::remove_file(users.join("renamed/tls.key")).unwrap();
    let read = || ["foreign", "kube", "renamed"].map(|user| fs::read(users.join(user).join("tls.crt")).unwrap());
    let before = read();

    let renewed = cert(dir, "renew certs --keep-ca -o plain");
    assert!(renewed.status.success());
    assert_eq!(renewed.stdout, b"certs/node\n", "scripts copy these folders to nodes");
    let warning = String::from_utf8(renewed.stderr).unwrap();
    assert!(warning.contains("another CA") && warning.contains("`meridian cert user certs foreign`"), "{warning}");
    assert_eq!(Vec::from_iter(before.iter().zip(read()).map(|(old, new)| *old != new)), [false, true, true]);
    assert_eq!(fs::metadata(users.join("renamed/tls.key")).unwrap().permissions().mode() & 0o777, 0o600);

    ok(dir, "user certs foreign");
    let listed = json(dir, "renew certs --keep-ca");
    let names = Vec::from_iter(listed["users"].as_array().unwrap().iter().map(|user| &user["name"]));
    assert_eq!(names, ["foreign", "kube", "shop"], "the subject counts, not the folder");
    assert!(ok(dir, "renew certs --keep-ca").contains("wrote certs/users/kube"));
    assert!(ok(dir, "renew certs").contains("`meridian cert user certs kube`"));
}

#[test]
fn a_ca_is_replaced_in_steps_that_accept_each_other() {
    steps_accept_each_other(rustls_accepts);
}

fn steps_accept_each_other(judge: Judge) {
    let dir = tempfile::tempdir().unwrap();
    ok(dir.path(), "new certs n1");
    ok(dir.path(), "node certs n4");
    let renewal = json(dir.path(), "renew certs");
    assert_eq!(renewal["names"], serde_json::json!(["node.meridian", "n1", "n4"]), "all nodes can use it");
    assert_eq!(json(dir.path(), "renew certs")["changed"], false);
    let (code, stderr) = error(dir.path(), "node certs n5");
    assert!(code == 1 && stderr.contains("certs/renewal"), "{stderr}");
    let steps: Vec<&str> = renewal["folders"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
    let steps = [&["certs/node"][..], &steps].concat();
    assert_eq!(steps.len(), 4);
    for (at, folder) in steps.iter().enumerate() {
        for (other, of_other) in steps.iter().enumerate() {
            let accepted = is_accepted(judge, dir.path(), folder, of_other, "node.meridian");
            // The certificate is one of the new CA from the second step on. The first folder knows only the old CA, and
            // the last one only the new.
            let expected = if at < 2 { other < 3 } else { other > 0 };
            assert_eq!(accepted, expected, "{folder} and {of_other}");
            assert!(at.abs_diff(other) > 1 || expected, "neighbouring steps accept each other");
        }
    }
    let last = fs::read(dir.path().join(steps[3]).join("tls.crt")).unwrap();
    ok(dir.path(), "renew certs --finish");
    for folder in ["node", "n4"] {
        assert_eq!(fs::read(dir.path().join("certs").join(folder).join("tls.crt")).unwrap(), last);
    }
    assert!(!dir.path().join("certs/renewal").exists());
    let key = fs::metadata(dir.path().join("certs/ca.key")).unwrap();
    assert_eq!(key.permissions().mode() & 0o777, 0o600);
    ok(dir.path(), "node certs n5");
    assert!(is_accepted(judge, dir.path(), "certs/n5", "certs/node", "n5"));
    assert_eq!(error(dir.path(), "renew certs --finish").0, 1);
}

#[test]
fn files_that_are_missing_or_do_not_fit_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let at = |file: &str| dir.path().join(file);
    let refused = |line: &str, code: i32, words: &[&str]| {
        let (found, stderr) = error(dir.path(), line);
        assert!(found == code && words.iter().all(|word| stderr.contains(word)), "{line}: {found}: {stderr}");
    };
    refused("node certs n4", 1, &["certs/ca.key", "cert new"]);
    refused("renew certs", 1, &["certs/ca.key", "cert new"]);
    refused("new certs n1:7170", 2, &["n1:7170", "without a port"]);
    assert!(!at("certs").exists());
    ok(dir.path(), "new certs n1");
    ok(dir.path(), "new other n1");
    refused("node certs node", 2, &["certs/node"]);
    fs::copy(at("other/ca.key"), at("certs/ca.key")).unwrap();
    refused("node certs n4", 1, &["certs/ca.key", "certs/node/ca.crt", "does not belong"]);
    fs::write(at("certs/ca.key"), "not a key").unwrap();
    refused("renew certs", 1, &["certs/ca.key", "not a private key"]);
    fs::remove_file(at("certs/ca.key")).unwrap();
    refused("new certs n1", 1, &["certs/ca.key", "nothing was changed"]);
    fs::write(at("file"), "").unwrap();
    refused("new file n1", 1, &["file/"]);
    assert!(!at("certs/n4").exists() && !at("certs/renewal").exists());
}

#[test]
fn a_client_with_a_certificate_of_another_ca_is_always_told_so() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["new", "old"] {
        ok(dir.path(), &format!("new {name} 127.0.0.1"));
    }
    let both = ["old", "new"].map(|name| fs::read(dir.path().join(name).join("node/ca.crt")).unwrap());
    fs::write(dir.path().join("old/node/ca.crt"), both.concat()).unwrap();
    let meridian = |line: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
        command.args(line.split(' ')).env_clear().current_dir(&dir).stdout(Stdio::piped()).stderr(Stdio::piped());
        Running(command.spawn().unwrap())
    };
    let mut node = meridian("start --data data --tls new/node --listen 127.0.0.1:0 --http 127.0.0.1:0");
    let mut stdout = BufReader::new(node.0.stdout.take().unwrap()).lines();
    let first = stdout.next().unwrap().unwrap();
    let address = first.split([' ', ',', ';']).find(|word| word.starts_with("127.0.0.1:")).unwrap();
    // The node's alert is lost in some of the attempts.
    let clients: Vec<_> = (0..8).map(|_| meridian(&format!("kv get k --tls old/node --endpoints {address}"))).collect();
    for mut client in clients {
        let said = io::read_to_string(client.0.stderr.take().unwrap()).unwrap();
        assert!(said.contains("UNREACHABLE") && !said.contains("does not speak gRPC"), "{said}");
    }
}
