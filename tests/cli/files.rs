//! `kv load` and `kv dump`, with files as people have them.

use super::{Cluster, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    io::Write as _,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
    process::{Command, Stdio},
};

fn load(cluster: &Cluster, file: &Path, options: &str) -> (i32, String) {
    cluster.error(format!("kv load {} {options}", file.display()).trim_end())
}

#[test]
fn files_in_common_encodings_load_and_wrong_rows_are_reported() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let clean = "apple\tred\ngrüße\t5 €\n";
    let utf16 = std::iter::once(0xFEFF).chain(clean.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    let marked = format!("\u{feff}{}", clean.replace('\n', "\r\n")).into_bytes();
    let quoted = "Fruit;Colour\r\n\"apple\";\"red\"\r\ngrüße;5 €\r\n;\r\n".as_bytes().to_vec();
    let options = "--quoted --separator ; --from-line 2";
    for (name, file, options) in [("marked.tsv", marked, ""), ("utf16.TSV", utf16, ""), ("sheet.txt", quoted, options)]
    {
        fs::write(at(name), file).unwrap();
        assert_eq!(load(&cluster, &at(name), options), (0, String::new()), "{name}");
        assert_eq!(cluster.ok("kv dump"), clean, "{name}");
        cluster.ok("kv del --all");
    }
    fs::write(at("bad.tsv"), "a\t1\nb\t2\nno tab\nc\t3\n").unwrap();
    let (code, stderr) = load(&cluster, &at("bad.tsv"), "");
    assert!(code == 1 && stderr.contains("line 3: no tab") && stderr.contains("written: nothing"), "{stderr}");
    fs::write(at("large.tsv"), format!("a\t1\n{}\t2\n", "k".repeat(5_000))).unwrap();
    let (code, stderr) = load(&cluster, &at("large.tsv"), "");
    assert!(code == 2 && stderr.contains("KEY_TOO_LARGE") && stderr.contains("line: 2"), "{stderr}");
    assert_eq!(cluster.ok("kv count"), "0\n", "a file is checked before its first row is written");

    let piped = cluster.command().args(["kv", "load", "-"]).stdin(fs::File::open(at("bad.tsv")).unwrap()).output();
    let stderr = String::from_utf8(piped.unwrap().stderr).unwrap();
    assert!(stderr.contains("written: 2 rows") && stderr.contains("--from-line 3"), "{stderr}");
    assert_eq!(load(&cluster, &at("bad.tsv"), "--from-line 4").0, 0);
    assert_eq!(cluster.ok("kv dump"), "a\t1\nb\t2\nc\t3\n");
}

#[test]
fn rows_replace_each_other_only_on_request_and_a_dry_run_writes_nothing() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("orders.csv");
    fs::write(&file, "customer,item\nben,fig\nanna,apple\nben,fig\nanna,pear\n").unwrap();

    for options in ["", "--dry-run"] {
        let (code, stderr) = load(&cluster, &file, options);
        assert!(code == 1 && stderr.contains("line 5: key \"anna\" has another value in line 3"), "{stderr}");
    }
    assert_eq!(cluster.ok(&format!("kv load {} --replace --dry-run", file.display())), "ben\tfig\nanna\tpear\n");
    assert_eq!(cluster.ok("kv count"), "0\n");

    assert_eq!(load(&cluster, &file, "--replace").0, 0);
    cluster.ok(&format!("kv dump {}", dir.path().join("dump.tsv").display()));
    assert_eq!(fs::read_to_string(dir.path().join("dump.tsv")).unwrap(), "anna\tpear\nben\tfig\n");
    assert_eq!(fs::metadata(dir.path().join("dump.tsv")).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_table_that_is_not_utf8_writes_nothing_until_its_encoding_is_named() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("western.csv");
    // The first letter outside ASCII stands far behind the first batch.
    let rows: String = (0..3_000).map(|number| format!("k{number},{}\n", "v".repeat(100))).collect();
    fs::write(&file, [b"key,value\n", rows.as_bytes(), b"k\xF6hler,gr\xFCn\n"].concat()).unwrap();

    let (code, stderr) = load(&cluster, &file, "");
    assert!(code == 1 && stderr.contains("line 3002") && stderr.contains("--encoding"), "{stderr}");
    assert_eq!(cluster.ok("kv count"), "0\n");

    assert_eq!(load(&cluster, &file, "--encoding klingon").0, 2);
    assert_eq!(load(&cluster, &file, "--encoding windows-1252"), (0, String::new()));
    assert_eq!(cluster.ok("kv get köhler -o plain").trim_end(), "grün");
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn a_table_loads_without_options_and_comes_back_in_every_form() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    fs::write(at("customers.CSV"), "\u{feff}Customers;;\r\nid;name;city\r\n1;Anna;Köln\r\n2;\"Bo; jr.\";=Ulm\r\n")
        .unwrap();
    let (code, notes) = load(&cluster, &at("customers.CSV"), "");
    assert!(code == 0 && notes.contains("line 2: this line names the columns"), "{notes}");
    assert_eq!(cluster.ok("get 1 -o plain"), "{\"id\":\"1\",\"name\":\"Anna\",\"city\":\"Köln\"}\n");
    assert_eq!(load(&cluster, &at("customers.CSV"), "--key-column name --value-column city").0, 0);
    let rows = cluster.ok("kv dump");
    assert!(rows.ends_with("Anna\tKöln\nBo; jr.\t=Ulm\n"), "{rows}");
    for format in ["csv", "json", "jsonl", "tsv", "etcd", "consul"] {
        cluster.ok(&format!("kv dump {} --format {format}", at("dump").display()));
        cluster.ok("kv del --all");
        let (code, notes) = load(&cluster, &at("dump"), "");
        assert!(code == 0 && (notes.is_empty() || format == "consul"), "{format}: {notes}");
        assert_eq!(cluster.ok("kv dump"), rows, "{format}");
        assert_eq!(fs::read_to_string(at("dump")).unwrap().starts_with('\u{feff}'), format == "csv", "{format}");
    }
    assert!(cluster.ok("kv dump --format csv").starts_with("key,"), "programs get no byte-order mark");
    cluster.ok(&format!("kv dump {} --prefix Bo", at("ascii.csv").display()));
    assert_eq!(fs::read_to_string(at("ascii.csv")).unwrap(), "key,value,expires,lease\n\"Bo; jr.\",'=Ulm,,\n");
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn an_interrupted_load_names_the_line_to_continue_from() {
    let cluster = Cluster::start();
    let rows: Vec<String> = (1..=20_000).map(|n| format!("key {n:05}\t{n}\n")).collect();
    let mut load = Command::new(env!("CARGO_BIN_EXE_meridian"))
        .args(["kv", "load", "-", "--endpoints", &cluster.endpoints])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = load.stdin.take().unwrap();
    stdin.write_all(rows.concat().as_bytes()).unwrap();
    // Standard input stays open, so the load waits for more rows.
    let written = || cluster.ok("kv count").trim().parse::<usize>().unwrap();
    wait_until("the load has begun", || written() > 0);
    kill_process(Pid::from_child(&load), Signal::INT).unwrap();
    let ended = load.wait_with_output().unwrap();
    drop(stdin);
    let stderr = String::from_utf8(ended.stderr).unwrap();
    assert_eq!(ended.status.code(), Some(130), "{stderr}");
    let line = stderr.split("--from-line ").nth(1).unwrap().split(|c: char| !c.is_ascii_digit()).next().unwrap();
    let line: usize = line.parse().unwrap();
    assert_eq!(written(), line - 1, "{stderr}");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rows.tsv");
    fs::write(&file, rows.concat()).unwrap();
    cluster.ok(&format!("kv load {} --from-line {line}", file.display()));
    assert_eq!(cluster.ok("kv dump"), rows.concat());
}

#[test]
fn dumps_follow_links_and_keep_modes_and_raw_values_are_exact() {
    let cluster = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name).display().to_string();
    cluster.ok("kv put --hex 6b ff000a");
    fs::write(at("private.tsv"), "").unwrap();
    fs::set_permissions(at("private.tsv"), fs::Permissions::from_mode(0o600)).unwrap();
    symlink("private.tsv", at("link.tsv")).unwrap();
    cluster.ok(&format!("kv dump {}", at("link.tsv")));
    assert_eq!(fs::read_to_string(at("private.tsv")).unwrap(), "k\t\\xff\\x00\\n\n");
    assert_eq!(fs::metadata(at("link.tsv")).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(fs::symlink_metadata(at("link.tsv")).unwrap().is_symlink());
    cluster.ok("kv dump /dev/null");
    assert!(!fs::metadata("/dev/null").unwrap().is_file());
    assert_eq!(cluster.run(&["kv", "get", "k", "--raw"]).stdout, [0xFF, 0, b'\n']);
    assert_eq!(cluster.run(&["kv", "get", "absent", "--raw"]).status.code(), Some(3));
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn a_script_deletes_a_range_without_a_question_but_none_with_an_empty_key() {
    let cluster = Cluster::start();
    let delete = |words: &[&str]| {
        let deleted = cluster.run(&[&["kv", "del", "-o", "plain"], words].concat());
        let [stdout, stderr] = [deleted.stdout, deleted.stderr].map(|text| String::from_utf8(text).unwrap());
        (deleted.status.code().unwrap(), stdout, stderr)
    };
    cluster.ok("kv put a 1");
    for words in [&["--prefix", ""][..], &["--from", ""], &["--hex", "--prefix", "0x"], &["--prefix", "", "--yes"]] {
        let (code, stdout, stderr) = delete(words);
        assert_eq!((code, stdout.as_str()), (2, ""), "{words:?}: {stderr}");
        assert!(stderr.contains("is empty") && stderr.contains("use --all"), "{stderr}");
    }
    let (code, _, stderr) = delete(&["--from", "", "--to", "b"]);
    assert!(code == 2 && stderr.contains("leave --from out"), "{code}: {stderr}");
    for words in [&["--prefix", "a"][..], &["--all"], &["--to", "b"], &["--from", "a", "--yes"]] {
        cluster.ok("kv put a 1");
        assert_eq!(delete(words), (0, "1\n".to_owned(), String::new()), "{words:?}");
    }
}
