//! Checks the files for containers: the Dockerfile, `compose.yaml` and `kubernetes.yaml`. Docker and Kubernetes are not
//! needed.

use crate::root;
use clap::Parser as _;
use meridian::cli::Cli;
use serde::Deserialize as _;
use serde_json::Value;
use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The documents in a YAML file. Maps that are merged into others (`<<: *name`) are part of them.
fn documents(path: &str) -> Vec<Value> {
    let document = |document| {
        let mut document = yaml_serde::Value::deserialize(document)?;
        document.apply_merge()?;
        Ok::<_, yaml_serde::Error>(serde_json::to_value(document).unwrap())
    };
    let documents: Result<_, _> = yaml_serde::Deserializer::from_str(&read(path)).map(document).collect();
    documents.unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The value at a path such as `/spec/template`.
fn at<'a>(from: &'a Value, path: &str) -> &'a Value {
    from.pointer(path).unwrap_or_else(|| panic!("there is no {path} in {from}"))
}

fn text<'a>(from: &'a Value, path: &str) -> &'a str {
    at(from, path).as_str().unwrap_or_else(|| panic!("{path} is no text in {from}"))
}

fn list<'a>(from: &'a Value, path: &str) -> &'a [Value] {
    at(from, path).as_array().unwrap_or_else(|| panic!("{path} is no list in {from}"))
}

/// A list of texts, such as a command.
fn texts(from: &Value, path: &str) -> Vec<String> {
    list(from, path).iter().map(|item| item.as_str().unwrap().to_owned()).collect()
}

fn is_accepted(arguments: &[String]) {
    let parsed = Cli::try_parse_from(std::iter::once("meridian").chain(arguments.iter().map(String::as_str)));
    assert!(parsed.is_ok(), "{}", parsed.unwrap_err());
}

/// Checks that a node can start with these arguments and variables, without a warning about them. Only the certificates are
/// missing here.
fn is_valid_node(arguments: &[String], variables: &[(String, String)]) {
    let mut node = Command::new(env!("CARGO_BIN_EXE_meridian"));
    let checked = node.args(arguments).arg("--check").envs(variables.iter().cloned()).output().unwrap();
    let said = String::from_utf8_lossy(&checked.stderr);
    let is_expected = |line: &str| line.starts_with("warning: tls.dir: ") && line.contains("No such file");
    assert!(checked.status.success() && said.lines().all(is_expected), "{variables:?}: {said}");
}

fn variable<'a>(variables: &'a [(String, String)], name: &str) -> &'a str {
    variables.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
}

#[test]
fn the_compose_file_starts_nodes_with_certificates_and_settings_that_exist() {
    let file = documents("deploy/compose.yaml").remove(0);
    let context = root().join("deploy").join(text(&file, "/x-node/build/context"));
    assert!(context.join(text(&file, "/x-node/build/dockerfile")).exists());
    let names = ["n1", "n2", "n3"];
    for name in names {
        let node = at(&file, &format!("/services/{name}"));
        let variables = ["MERIDIAN_JOIN", "MERIDIAN_TLS_DIR", "MERIDIAN_ADVERTISE"]
            .map(|variable| (variable.to_owned(), text(node, &format!("/environment/{variable}")).to_owned()));
        is_valid_node(&image_command(), &variables);
        assert_eq!(variable(&variables, "MERIDIAN_ADVERTISE"), format!("{name}:7170"));
        let tls = variable(&variables, "MERIDIAN_TLS_DIR");
        assert_eq!(texts(node, "/volumes"), [format!("{name}:/data"), format!("certificates:{tls}:ro")]);
        assert_eq!(text(node, "/depends_on/certificates/condition"), "service_completed_successfully");
    }
    // Makes the certificates as the service does, but in another folder.
    let dir = tempfile::tempdir().unwrap();
    let certificates = at(&file, "/services/certificates");
    assert_eq!(texts(certificates, "/volumes"), ["ca:/certs", "certificates:/certs/node"]);
    fs::create_dir(dir.path().join("node")).unwrap();
    let command = texts(certificates, "/command").into_iter();
    let command = command.map(|word| if word == "/certs" { dir.path().display().to_string() } else { word });
    let made = Command::new(env!("CARGO_BIN_EXE_meridian")).args(command).args(["-o", "json"]).output().unwrap();
    let made: Value = serde_json::from_slice(&made.stdout).unwrap();
    assert!(names.iter().all(|name| made["names"].as_array().unwrap().contains(&(*name).into())), "{made}");

    let init = at(&file, "/services/init");
    is_accepted(&texts(init, "/command"));
    assert_eq!(texts(init, "/depends_on"), names);
    let volumes = at(&file, "/volumes").as_object().unwrap();
    assert!(volumes.keys().eq(["ca", "certificates", "n1", "n2", "n3"]), "{volumes:?}");
}

/// The variables of a container of the pod `meridian-N`.
fn variables_of(container: &Value, pod: usize) -> Vec<(String, String)> {
    let mut variables: Vec<(String, String)> = Vec::new();
    for variable in list(container, "/env") {
        let value = match variable.pointer("/valueFrom/fieldRef/fieldPath").and_then(Value::as_str) {
            Some("metadata.name") => format!("meridian-{pod}"),
            Some("metadata.namespace") => "default".to_owned(),
            Some("metadata.labels['topology.kubernetes.io/zone']") => "north".to_owned(),
            Some(other) => panic!("{other}"),
            None => text(variable, "/value").to_owned(),
        };
        // Kubernetes replaces the names of variables that come before.
        let value = variables.iter().fold(value, |text, (name, value)| text.replace(&format!("$({name})"), value));
        variables.push((text(variable, "/name").to_owned(), value));
    }
    variables
}

/// Checks that a pod has each volume that its container uses, and that `folder` has the certificates.
fn has_certificates(pod: &Value, claims: &[Value], folder: &str) {
    let container = &list(pod, "/containers")[0];
    let volumes = list(pod, "/volumes").iter().map(|volume| text(volume, "/name"));
    let volumes: Vec<&str> = volumes.chain(claims.iter().map(|claim| text(claim, "/metadata/name"))).collect();
    let mounts = list(container, "/volumeMounts");
    assert!(mounts.iter().all(|mount| volumes.contains(&text(mount, "/name"))), "{volumes:?}");
    assert!(
        mounts.iter().any(|mount| text(mount, "/name") == "tls" && text(mount, "/mountPath") == folder),
        "{folder}"
    );
    assert_eq!(text(&list(pod, "/volumes")[0], "/secret/secretName"), "meridian-tls");
}

#[test]
fn the_kubernetes_file_starts_nodes_with_certificates_and_settings_that_exist() {
    let file = documents("deploy/kubernetes.yaml");
    let kinds: Vec<&str> = file.iter().map(|object| text(object, "/kind")).collect();
    assert_eq!(kinds, ["Service", "Service", "StatefulSet", "PodDisruptionBudget", "Job"]);
    let [clients, service, nodes, budget, init] = [0, 1, 2, 3, 4].map(|object| at(&file[object], "/spec"));
    let labels = at(nodes, "/template/metadata/labels");
    assert!(labels.is_object());
    assert!(at(clients, "/selector") == labels && at(service, "/selector") == labels);
    let leads_to_dead_pods = |service: &Value| service.pointer("/publishNotReadyAddresses") == Some(&true.into());
    assert!(
        !leads_to_dead_pods(clients) && leads_to_dead_pods(service),
        "only nodes look for nodes that are not ready"
    );
    assert_eq!(at(nodes, "/selector/matchLabels"), labels);
    assert_eq!(at(budget, "/selector/matchLabels"), labels);
    assert_eq!(text(nodes, "/serviceName"), text(&file[1], "/metadata/name"));

    let pod = at(nodes, "/template/spec");
    let node = &list(pod, "/containers")[0];
    let replicas = usize::try_from(at(nodes, "/replicas").as_i64().unwrap()).unwrap();
    for replica in 0..replicas {
        let variables = variables_of(node, replica);
        is_valid_node(&texts(node, "/args"), &variables);
        let advertised = variable(&variables, "MERIDIAN_ADVERTISE");
        assert_eq!(advertised, format!("meridian-{replica}.meridian.default.svc:7170"));
        assert!(variable(&variables, "MERIDIAN_JOIN").split(',').any(|address| address == advertised));
        has_certificates(pod, list(nodes, "/volumeClaimTemplates"), variable(&variables, "MERIDIAN_TLS_DIR"));
    }
    let ports: Vec<&str> = list(node, "/ports").iter().map(|port| text(port, "/name")).collect();
    for probe in ["startupProbe", "readinessProbe", "livenessProbe"] {
        assert!(ports.contains(&text(node, &format!("/{probe}/httpGet/port"))), "{probe}");
    }

    let pod = at(init, "/template/spec");
    let arguments = texts(&list(pod, "/containers")[0], "/args");
    is_accepted(&arguments);
    has_certificates(pod, &[], arguments.last().unwrap());
}

#[test]
fn the_kubernetes_files_for_backups_have_valid_commands_and_the_key() {
    let objects = ["deploy/kubernetes-backup.yaml", "deploy/kubernetes-backup-follow.yaml"].map(documents).concat();
    assert_eq!(objects.len(), 3);
    for (object, verb) in objects.iter().zip(["create", "verify", "follow"]) {
        let pod = at(object.pointer("/spec/jobTemplate").unwrap_or(object), "/spec/template/spec");
        let arguments = texts(pod, "/containers/0/args");
        is_accepted(&arguments);
        assert_eq!(arguments[1], verb);
        if verb != "verify" {
            has_certificates(pod, &[], arguments.last().unwrap());
        }
        for parts in ["/volumes", "/containers/0/volumeMounts"] {
            assert!(list(pod, parts).iter().any(|part| part["name"] == "key"), "{verb}: {parts}");
        }
    }
    assert_eq!(at(&objects[2], "/spec/selector/matchLabels"), at(&objects[2], "/spec/template/metadata/labels"));
}

/// The arguments in `CMD`, the default command of the image.
fn image_command() -> Vec<String> {
    let text = read("deploy/Dockerfile");
    serde_json::from_str(text.lines().find_map(|line| line.strip_prefix("CMD ")).unwrap()).unwrap()
}

/// Copies the files that the `COPY` lines of the Dockerfile name into `dir`.
fn copy_as_the_image_does(dir: &Path) {
    let text = read("deploy/Dockerfile");
    let build = text.split("\nFROM ").nth(1).unwrap();
    for line in build.lines().filter_map(|line| line.strip_prefix("COPY ")) {
        let (sources, to) = line.rsplit_once(' ').unwrap();
        // `COPY` copies the content of a folder, not the folder itself.
        let copy = format!(
            "set -e; to='{}/{to}'; mkdir -p \"$to\"; for s in {sources}; do [ ! -d $s ] || s=$s/.; cp -r $s \"$to\"; done",
            dir.display()
        );
        assert!(Command::new("bash").args(["-c", &copy]).current_dir(root()).status().unwrap().success(), "{line}");
    }
}

/// Finds the files that sources outside of tests include with `include_str!("…")`, `include_bytes!` or `include!`.
fn included(folder: &Path, into: &mut Vec<PathBuf>) {
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            included(&path, into);
        } else if path.to_str().unwrap().ends_with(".rs") && !path.to_str().unwrap().ends_with("tests.rs") {
            let text = fs::read_to_string(&path).unwrap();
            let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            // Documentation tests are not part of the build either.
            let text = text.replace("#[cfg(doctest)]\n#[doc = include_str!(", "");
            let names = ["include_str!(\"", "include_bytes!(\"", "include!(\""].into_iter();
            let names = names.flat_map(|include| text.split(include).skip(1).filter_map(|rest| rest.split('"').next()));
            into.extend(names.map(|name| folder.join(name)));
        }
    }
}

#[test]
fn the_image_copies_every_file_that_its_build_needs() {
    let dir = tempfile::tempdir().unwrap();
    copy_as_the_image_does(dir.path());
    // With a program that does not exist, cargo checks Cargo.toml and Cargo.lock without compiling anything.
    let none = "there-is-no-such-program";
    let cargo = Command::new(env!("CARGO"))
        .args(["build", "--release", "--locked", "--offline", "--bin", none])
        .current_dir(dir.path())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&cargo.stderr);
    assert!(said.contains("no bin target named") && said.contains(none), "{said}");
    let mut files = Vec::new();
    included(&dir.path().join("src"), &mut files);
    let missing: Vec<_> = files.iter().filter(|file| !file.exists()).collect();
    assert!(files.len() >= 4 && missing.is_empty(), "{missing:?}");
}

#[test]
fn the_image_has_a_compiler_that_is_new_enough_and_starts_a_node() {
    let needed = env!("CARGO_PKG_RUST_VERSION");
    assert!(read("deploy/Dockerfile").contains(&format!("FROM rust:{needed}-slim AS build\n")), "Rust {needed}");

    let check = |flags: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
        command.args(image_command()).args(["--advertise", "n1:7170", "--check"]).args(flags).output().unwrap()
    };
    let refused = check(&[]);
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("insecure"), "{refused:?}");
    let checked = check(&["--insecure"]);
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
}
