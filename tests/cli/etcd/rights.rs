//! Imported users make the same calls at a real etcd and at its copy. The import must have warned of each answer that differs.

use super::setup::{Setup, free_address};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    time::Duration,
};

/// Each user, with one role for each of its permissions.
const USERS: [(&str, &[&str]); 12] = [
    ("root", &[]),
    ("idle", &[]),
    ("reader", &["read /a/ --prefix"]),
    ("writer", &["readwrite /a/ --prefix"]),
    ("single", &["readwrite /a/x/1"]),
    ("touching", &["readwrite /a/ --prefix", "readwrite /a0 /b0"]),
    ("overlapping", &["read /a/ /b/5", "readwrite /b/ --prefix"]),
    ("inside", &["read /a/ --prefix", "write /a/x/ --prefix"]),
    ("blind", &["write /a/ --prefix"]),
    ("slash", &["readwrite / --prefix"]),
    ("monitor", &["read"]),
    ("all", &["readwrite"]),
];

/// A client of the JSON API.
#[derive(Clone)]
struct Caller {
    address: String,
    token: String,
}

impl Caller {
    /// The first line of the answer, so that a stream needs no end.
    fn call(&self, path: &str, body: &Value) -> String {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let body = body.to_string();
        let login = if self.token.is_empty() { String::new() } else { format!("Authorization: {}\r\n", self.token) };
        let head =
            format!("POST /v3/{path} HTTP/1.0\r\nHost: {}\r\n{login}Content-Length: {}", self.address, body.len());
        stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
        let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
        lines.find(|line| line.starts_with('{')).unwrap_or_else(|| panic!("{path} has no answer"))
    }

    fn must(&self, path: &str, body: &Value) -> Value {
        let answer: Value = serde_json::from_str(&self.call(path, body)).unwrap();
        assert!(answer["header"].is_object(), "{path}: {answer}");
        answer
    }

    fn log_in(&self, name: &str, password: &str) -> Self {
        let nobody = Self { token: String::new(), ..self.clone() };
        let answer = nobody.must("auth/authenticate", &json!({ "name": name, "password": password }));
        Self { token: answer["token"].as_str().unwrap().to_owned(), ..nobody }
    }
}

fn key(text: &str) -> String {
    STANDARD.encode(text)
}

/// The method, the path and the body of each call. The lease `id` has no key, `id + 1` one in `/a/x/`, and `id + 2` one in `z`.
fn calls(user: &str, id: usize) -> Vec<(&'static str, &'static str, Value)> {
    let range = |start: &str, end: &str| json!({ "key": key(start), "range_end": key(end) });
    let put = |name: &str, lease: usize| json!({ "key": key(name), "lease": lease });
    let mut calls = Vec::new();
    for keys in [range("/a/x/1", ""), range("/a/", "/a0"), range("/a/", "/b0"), range("\0", "\0")] {
        calls.push(("Range", "kv/range", keys.clone()));
        calls.push(("Watch", "watch", json!({ "create_request": keys })));
    }
    for lease in id..id + 3 {
        calls.push(("LeaseKeepAlive", "lease/keepalive", json!({ "ID": lease })));
        calls.push(("LeaseTimeToLive", "lease/timetolive", json!({ "ID": lease, "keys": true })));
    }
    let permission = json!({ "name": "new", "perm": { "permType": "READ", "key": key("k") } });
    calls.extend([
        ("LeaseLeases", "lease/leases", json!({})),
        ("LeaseGrant", "lease/grant", json!({ "TTL": 600 })),
        ("Put", "kv/put", put("/a/x/1", 0)),
        ("Put", "kv/put", put("/a/2", 0)),
        ("Put", "kv/put", put("/a/x/1", id + 2)),
        ("Txn", "kv/txn", json!({ "compare": [range("/a/", "/b0")] })),
        ("Txn", "kv/txn", json!({ "success": [{ "request_put": put("/a/x/1", id + 2) }] })),
        ("LeaseRevoke", "lease/revoke", json!({ "ID": id })),
        ("LeaseRevoke", "lease/revoke", json!({ "ID": id + 1 })),
        ("LeaseRevoke", "lease/revoke", json!({ "ID": id + 2 })),
        ("DeleteRange", "kv/deleterange", range("/a/x/", "/a/x0")),
        ("DeleteRange", "kv/deleterange", range("/a/", "/b0")),
        ("Compact", "kv/compaction", json!({ "revision": 1 })),
        ("Status", "maintenance/status", json!({})),
        ("Alarm", "maintenance/alarm", json!({})),
        ("Defragment", "maintenance/defragment", json!({})),
        ("Hash", "maintenance/hash", json!({})),
        ("MemberList", "cluster/member/list", json!({})),
        ("UserGet", "auth/user/get", json!({ "name": user })),
        ("UserGet", "auth/user/get", json!({ "name": "writer" })),
        ("UserList", "auth/user/list", json!({})),
        ("RoleGet", "auth/role/get", json!({ "role": "writer0" })),
        ("RoleGet", "auth/role/get", json!({ "role": "root" })),
        ("RoleList", "auth/role/list", json!({})),
        ("UserAdd", "auth/user/add", json!({ "name": "new", "password": "one" })),
        ("UserChangePassword", "auth/user/changepw", json!({ "name": "new", "password": "two" })),
        ("RoleAdd", "auth/role/add", json!({ "name": "new" })),
        ("RoleGrantPermission", "auth/role/grant", permission),
        ("UserGrantRole", "auth/user/grant", json!({ "user": "new", "role": "new" })),
        ("UserRevokeRole", "auth/user/revoke", json!({ "name": "new", "role": "new" })),
        ("RoleDelete", "auth/role/delete", json!({ "role": "new" })),
        ("UserDelete", "auth/user/delete", json!({ "name": "new" })),
        ("UserDelete", "auth/user/delete", json!({ "name": "root" })),
        ("AuthEnable", "auth/enable", json!({})),
    ]);
    calls
}

/// Whether each call of a user succeeds. A compaction counts as done if only its revision is refused.
fn answers(root: &Caller, user: &str, id: usize) -> Vec<bool> {
    for (lease, name) in [(id, ""), (id + 1, "/a/x/leased"), (id + 2, "z")] {
        root.must("lease/grant", &json!({ "ID": lease, "TTL": 600 }));
        if !name.is_empty() {
            root.must("kv/put", &json!({ "key": key(name), "lease": lease }));
        }
    }
    let caller = root.log_in(user, "secret");
    let succeeds = |(_, path, body): (&str, &str, Value)| {
        let answer = caller.call(path, &body);
        let is_refused = answer.contains("\"message\"") || answer.contains("permission denied");
        !is_refused || answer.contains("has been compacted")
    };
    calls(user, id).into_iter().map(succeeds).collect()
}

fn add_users(root: &Caller, run: impl Fn(&str)) {
    run("role add root");
    for (user, permissions) in USERS {
        run(&format!("user add {user}:secret"));
        for (number, permission) in permissions.iter().enumerate() {
            let role = format!("{user}{number}");
            run(&format!("role add {role}"));
            if permission.contains(' ') {
                run(&format!("role grant-permission {role} {permission}"));
            } else {
                let all = json!({ "permType": permission.to_uppercase(), "key": key("\0"), "range_end": key("\0") });
                root.must("auth/role/grant", &json!({ "name": role, "perm": all }));
            }
            run(&format!("user grant-role {user} {role}"));
        }
    }
    run("user grant-role root root");
    run("auth enable");
}

#[test]
#[ignore = "needs etcd"]
fn imported_users_get_the_answers_of_etcd_or_a_warning() {
    let setup = Setup::with(tempfile::tempdir().unwrap(), "--nodes 1");
    let address = free_address("127.0.79.17");
    let etcd = setup.etcd_with("--data-dir data", &format!("http://{address}"), "");
    let theirs = Caller { address: address.clone(), token: String::new() };
    add_users(&theirs, |words| drop(setup.etcdctl(&etcd.flags, words).unwrap()));
    fs::write(setup.dir.path().join("password"), "secret").unwrap();
    let result = setup
        .import(&format!("{address} --store t1 --idle 0s --public --source-user root --source-password-file password"));
    let kinds: Vec<_> = result["missing"].as_array().unwrap().iter().map(|one| &one["kind"]).collect();
    assert_eq!(kinds, ["rights_lost", "no_password"]);
    assert_eq!(result["missing"][0]["why"], "users have lost rights: blind may not write prefix \"/a/\"");

    let ours = Caller { address: setup.store.replace("--endpoints ", ""), token: String::new() };
    let ours = ours.log_in("root", setup.meridian("user token root").unwrap().trim());
    for (user, _) in USERS {
        ours.must("auth/user/changepw", &json!({ "name": user, "password": "secret" }));
    }
    let is_warned = |user: &str, method: &str| {
        let has = |list: &Value, name: &str| list.as_array().unwrap().contains(&name.into());
        result["differences"]
            .as_array()
            .unwrap()
            .iter()
            .any(|one| has(&one["users"], user) && has(&one["calls"], method))
    };
    let mut differing = Vec::new();
    let mut counts = [0; 2];
    for (number, (user, _)) in USERS.into_iter().enumerate() {
        let id = 10 * (number + 1);
        // etcd's tokens end with each change of a user.
        let [there, here] = [&theirs, &ours].map(|side| answers(&side.log_in("root", "secret"), user, id));
        for (index, (method, _, body)) in calls(user, id).into_iter().enumerate() {
            counts[usize::from(there[index])] += 1;
            if there[index] != here[index] {
                differing.push((
                    is_warned(user, method),
                    user,
                    method,
                    format!("{body}: allowed here: {}", here[index]),
                ));
            }
        }
    }
    println!("{} of {} answers differ: {differing:#?}", differing.len(), counts[0] + counts[1]);
    assert!(counts.iter().all(|count| *count > 150), "etcd has refused and allowed many calls: {counts:?}");
    assert!(differing.iter().all(|(is_warned, ..)| *is_warned), "a difference had no warning");
    let is_on_keys = |method: &str| ["Range", "Watch", "Put", "DeleteRange"].contains(&method);
    assert!(differing.iter().all(|(_, user, method, _)| *user == "blind" || !is_on_keys(method)));
    assert!(differing.iter().all(|(_, user, method, _)| *user != "root" || *method == "AuthEnable"));
}
