//! The recorded stores of etcd's API: the default one, a tenant with users, a role and a password, an imported store with a lock, and a
//! dropped one. `steps/stores.py` has recorded them.

use super::{
    commands::{has_fields_of, json_lines, stdout_of},
    etcd_json,
    fleet::{PATIENCE, eventually, meridian},
};
use serde::Deserialize;
use serde_json::{Deserializer, Value, json};
use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, Write as _},
    net::TcpStream,
};

/// gRPC's code for a wrong password.
const INVALID_ARGUMENT: u8 = 3;
const PERMISSION_DENIED: u8 = 7;

/// What the named stores have answered.
#[derive(Deserialize)]
pub(crate) struct Stores {
    tenant: Tenant,
    /// By revision, the events of transactions that wrote keys out of their order: one before a snapshot, one after it.
    events: BTreeMap<u64, Vec<Value>>,
}

/// The store `_etcd.t1` and its users.
#[derive(Deserialize)]
pub(crate) struct Tenant {
    /// The token of the user `1st`, who may do everything.
    admin_token: String,
    /// Name and password of a user whose role `app-reader` may only read keys that begin with `app/`.
    login: Value,
    /// The token that this login has returned.
    login_token: String,
    /// The permissions of that role.
    permissions: Value,
    /// All keys of the store.
    kvs: Value,
}

/// A read of the default store.
#[derive(Deserialize)]
pub(crate) struct EtcdRead {
    method: String,
    request: Value,
    reply: Value,
}

/// The imported store and the dropped one.
#[derive(Deserialize)]
pub(crate) struct Imports {
    dropped: DroppedStore,
    /// What `etcd import` has printed.
    import: Value,
    copy: ImportedStore,
}

/// The store `_etcd.gone`.
#[derive(Deserialize)]
struct DroppedStore {
    /// The token of its user.
    token: String,
    /// Its last revision.
    revision: u64,
}

/// The store `_etcd.copy`. Lease 11 holds its lock `lock`, and lease 12 waits for it.
#[derive(Deserialize)]
struct ImportedStore {
    /// The token of its user `copier`.
    token: String,
    /// All its keys.
    kvs: Value,
}

/// etcd's API as JSON over HTTP. The user of the token chooses the store.
pub(crate) struct Etcd<'a> {
    pub(crate) address: &'a str,
    pub(crate) token: &'a str,
}

impl Etcd<'_> {
    /// Returns the value at a JSON pointer, from the first message of the reply that has it.
    fn call(&self, method: &str, request: &Value, pointer: &str) -> io::Result<Value> {
        let body = request.to_string();
        let head = format!("Host: {}\r\nAuthorization: {}\r\nContent-Length: {}", self.address, self.token, body.len());
        let mut stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(format!("POST /v3/{method} HTTP/1.0\r\n{head}\r\n\r\n{body}").as_bytes())?;
        let mut response = BufReader::new(stream);
        while response.read_line(&mut String::new())? > "\r\n".len() {}
        let mut last = Value::Null;
        for message in Deserializer::from_reader(response).into_iter() {
            last = message?;
            if let Some(found) = last.pointer(pointer) {
                return Ok(found.clone());
            }
        }
        Err(io::Error::other(format!("the reply is {last}")))
    }

    /// Repeats the call until its reply has a value at the pointer.
    pub(crate) async fn get(&self, method: &str, request: &Value, pointer: &str) -> Value {
        let look = || async { self.call(method, request, pointer).map_err(|error| error.to_string()) };
        eventually(PATIENCE, &format!("{method} {request} returns {pointer}"), look).await
    }
}

impl Tenant {
    /// Checks the keys, the role and the password at the etcd port of a node.
    pub(crate) async fn is_as_before(&self, address: &str) {
        let admin = Etcd { address, token: &self.admin_token };
        let every_key = json!({ "key": "AA==", "range_end": "AA==" });
        assert_eq!(admin.get("kv/range", &every_key, "/kvs").await, self.kvs);
        assert_eq!(admin.get("auth/role/get", &json!({ "role": "app-reader" }), "/perm").await, self.permissions);

        let wrong_login = json!({ "name": self.login["name"], "password": "wrong" });
        let new_token = admin.get("auth/authenticate", &self.login, "/token").await;
        assert_eq!(admin.get("auth/authenticate", &wrong_login, "/code").await, INVALID_ARGUMENT);
        // `app/1` in base64.
        let own_key = json!({ "key": "YXBwLzE=" });
        for token in [self.login_token.as_str(), new_token.as_str().unwrap()] {
            let user = Etcd { address, token };
            assert_eq!(user.get("kv/range", &own_key, "/count").await, "1");
            assert_eq!(user.get("kv/range", &every_key, "/code").await, PERMISSION_DENIED);
            assert_eq!(user.get("kv/put", &own_key, "/code").await, PERMISSION_DENIED);
        }
    }
}

/// The most bytes that the store `_etcd.t1` may have.
pub(crate) fn quota_of_the_tenant(endpoints: &str) -> u64 {
    json_lines(&stdout_of("keyspace quota _etcd.t1 -o json", endpoints))[0]["bytes_max"].as_u64().unwrap()
}

/// Checks the tenant of a cluster that runs on the recorded data.
pub(crate) async fn tenant_is_as_before(stores: &Stores, endpoints: &str, etcd_address: &str) {
    assert_eq!(quota_of_the_tenant(endpoints), 2 << 30, "the default of a named store");
    stores.tenant.is_as_before(etcd_address).await;
    let admin = Etcd { address: etcd_address, token: &stores.tenant.admin_token };
    assert_eq!(stores.events.len(), 2);
    for (revision, before) in &stores.events {
        let watch = json!({ "create_request": { "key": "AA==", "range_end": "AA==", "start_revision": revision } });
        let now = admin.get("watch", &watch, "/result/events").await;
        assert_eq!(now.as_array().unwrap()[..before.len()], before[..], "the events of revision {revision}");
    }
}

/// Checks the default store, and changes it.
pub(crate) fn default_answers_as_before(reads: &[EtcdRead], address: &str) {
    assert!(reads.len() >= 4, "the list is read");
    for EtcdRead { method, request, reply } in reads {
        let now = etcd_json::call(address, method, request);
        for field in ["/header/revision", "/header/cluster_id", "/kvs", "/count", "/leases"] {
            assert_eq!(now.pointer(field), reply.pointer(field), "{method} {request}: {field}");
        }
    }
    let revision = |reply: &Value| reply["header"]["revision"].as_str().unwrap().parse::<u64>().unwrap();
    let written = etcd_json::call(address, "kv/put", &json!({ "key": "bmV3" }));
    assert_eq!(revision(&written), revision(&reads[0].reply) + 1, "the revisions go on");
}

/// Checks the imported store and the dropped one, and changes them.
pub(crate) async fn imports_are_as_before(facts: &Imports, endpoints: &str, etcd_address: &str) {
    assert_eq!(common_names("copier", endpoints), json!(["system:copier"]));
    let copier = Etcd { address: etcd_address, token: &facts.copy.token };
    let every_key = json!({ "key": "AA==", "range_end": "AA==" });
    assert_eq!(copier.get("kv/range", &every_key, "/kvs").await, facts.copy.kvs);
    the_waiter_gets_the_lock(&copier).await;
    let revoked = json!({ "name": "former", "password": "any" });
    assert_eq!(copier.get("auth/authenticate", &revoked, "/code").await, INVALID_ARGUMENT);

    stdout_of("keyspace create _etcd.gone", endpoints);
    let goner = Etcd { address: etcd_address, token: &facts.dropped.token };
    let revision = goner.get("kv/put", &json!({ "key": "YQ==" }), "/header/revision").await;
    assert!(revision.as_str().unwrap().parse::<u64>().unwrap() > facts.dropped.revision, "no revision is used twice");

    let import = format!("etcd import http://{etcd_address} --store again --idle 0s -o json");
    let mut command = meridian();
    command.args(import.split(' ')).args(["--endpoints", endpoints]).env("MERIDIAN_DEADLINE", "30s");
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(4), "no client is led to the new store yet: {output:?}");
    has_fields_of(&json_lines(&String::from_utf8(output.stdout).unwrap())[0], &facts.import, "etcd import");
}

async fn the_waiter_gets_the_lock(store: &Etcd<'_>) {
    // `lock`, `lock/b` and `lock/c` in base64.
    let lock = |lease: u64| json!({ "name": "bG9jaw==", "lease": lease });
    assert_eq!(store.get("lock/lock", &lock(11), "/key").await, "bG9jay9i");
    store.get("lock/unlock", &json!({ "key": "bG9jay9i" }), "/header").await;
    assert_eq!(store.get("lock/lock", &lock(12), "/key").await, "bG9jay9j");
}

pub(crate) fn common_names(user: &str, endpoints: &str) -> Value {
    let users = json_lines(&stdout_of("user list -o json", endpoints));
    users.iter().find(|one| one["name"] == user).unwrap()["common_names"].clone()
}
