//! What the data of the fourth release has besides rows: a named etcd store with users, a role and a password, and keyspaces
//! whose number of replicas was changed. `fourth.py` has recorded them. Its batches are among the recorded answers.

use super::{
    commands::{json_lines, stdout_of},
    fleet::{PATIENCE, eventually},
};
use serde::Deserialize;
use serde_json::{Deserializer, Value, json};
use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, Write as _},
    net::TcpStream,
};

/// gRPC's code for a wrong password.
pub(crate) const INVALID_ARGUMENT: u8 = 3;
const PERMISSION_DENIED: u8 = 7;

/// What the recorded cluster has answered.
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

/// Checks a cluster that runs on the recorded data.
pub(crate) async fn is_as_before(stores: &Stores, endpoints: &str, etcd_address: &str) {
    for (keyspace, replicas) in [("grown", 3), ("shrunk", 1)] {
        let shown = json_lines(&stdout_of(&format!("keyspace show {keyspace} -o json"), endpoints));
        assert_eq!(shown[0]["replicas"], replicas, "{keyspace}");
    }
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
