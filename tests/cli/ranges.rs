//! Offsets, folders, and prefixes with bounds. The recipes of docs/use/ranges.md run with the tutorial.

use super::Cluster;

fn filled() -> Cluster {
    let cluster = Cluster::start();
    cluster.ok("keyspace create files --split-at f/a/2,f/c");
    cluster.ok("keyspace create hashed --layout hashed --partitions 3");
    let puts = ["e", "f/a/1", "f/a/2", "f/b", "f/c/1", "g"].map(|key| format!("--put {key}=v")).join(" ");
    for keyspace in ["files", "hashed"] {
        cluster.ok(&format!("kv transact {puts} --keyspace {keyspace}"));
    }
    cluster
}

#[test]
fn offsets_delimiters_and_bounds_choose_rows_in_both_layouts() {
    let cluster = filled();
    for keyspace in ["files", "hashed"] {
        for (line, expected) in [
            ("keys f/ --offset 1 --limit 2", "f/a/2\nf/b\n"),
            ("keys f/ --offset 3 --reverse --snapshot", "f/a/1\n"),
            ("keys f/ --offset 4", ""),
            ("keys f/ --delimiter /", "f/a/\nf/b\nf/c/\n"),
            ("keys --hex --delimiter 2f", "e\nf/\ng\n"),
            ("ls f/ --delimiter / --reverse --to f/c", "f/b\tv\nf/a/2\tv\n"),
            ("keys f/ --from a --to f/a/2 --inclusive", "f/a/1\nf/a/2\n"),
            ("keys f/ --continue-after f/a/1 --limit 1", "f/a/2\n"),
            ("keys f/ --continue-after f/a/ --delimiter /", "f/b\nf/c/\n"),
            ("keys f/ --continue-after f/a/1 --delimiter /", "f/b\nf/c/\n"),
            ("keys f/ --continue-after f/b --delimiter /", "f/c/\n"),
            ("keys f/ --continue-after f/c/ --delimiter /", ""),
            ("keys f/ --continue-after f/c/1 --delimiter / --reverse", "f/b\nf/a/\n"),
            ("keys f/ --continue-after f/a/2 --delimiter / --reverse", ""),
            ("keys f/ --from g", ""),
            ("keys f/ --from g --delimiter /", ""),
            ("kv count --prefix f/ --from f/b", "2\n"),
            ("kv dump --prefix f/ --from f/c", "f/c/1\tv\n"),
        ] {
            assert_eq!(cluster.ok(&format!("{line} --keyspace {keyspace} -o plain")), expected, "{keyspace}: {line}");
        }
    }
}

#[test]
fn a_scan_of_integers_continues_up_to_both_ends_of_its_keyspace() {
    let cluster = Cluster::start();
    cluster.ok("keyspace create ids --keys integer --max 10");
    cluster.ok("kv transact --put 0=v --put 5=v --put 9=v --keyspace ids");
    for (last, expected) in [("0", "5\n9\n"), ("9", ""), ("9 --reverse", "5\n0\n"), ("0 --reverse", "")] {
        let line = format!("kv scan --keys-only --continue-after {last} --keyspace ids -o plain");
        assert_eq!(cluster.ok(&line), expected, "{last}");
    }
}

#[test]
fn a_deletion_stays_within_its_prefix_and_its_bounds() {
    let cluster = filled();
    for bounds in ["--to f/b", "--from g", "--to e", "--to="] {
        cluster.ok(&format!("kv del --prefix f/ {bounds} --keyspace files"));
        assert_eq!(cluster.ok("keys --keyspace files -o plain"), "e\nf/b\nf/c/1\ng\n", "{bounds}");
    }
}

#[test]
fn wrong_ranges_are_refused_with_the_reason() {
    let cluster = filled();
    cluster.ok("keyspace create ids --keys integer --max 10");
    for (line, reason) in [
        ("kv scan --offset 1 --delimiter /", "cannot be used with"),
        ("kv scan --offset 1 --skip-unavailable", "cannot be used with"),
        ("kv scan --offset 10001 --keyspace hashed", "hashed"),
        ("kv scan --delimiter=", "--delimiter is empty"),
        ("kv scan --delimiter / --keyspace ids", "integer keys have no folders"),
        ("kv count --prefix f/ --from f/b --to f/a", "RANGE_INVERTED"),
        ("kv del --prefix= --to f/b", "--prefix is empty"),
        ("kv del --prefix f/ --from=", "--from is empty"),
    ] {
        let (code, stderr) = cluster.error(line);
        assert!(code == 2 && stderr.contains(reason), "{line}: {code}, {stderr}");
    }
}
