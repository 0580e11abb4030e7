//! Keeps a read from creating the default store while a named store with keys is out of reach.

use super::calls::Admitted;
use crate::access::etcd_ports;
use meridian_etcd::Fault;
use meridian_placement::{ETCD_KEYSPACE, etcd_store_name};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// Most stores that one call looks into before it creates the default store.
const STORES_CHECKED_MAX: usize = 16;

impl Admitted {
    /// Whether this call would create the default store, although neither its port nor its user names that store.
    pub(super) fn creates_default_store(&self) -> bool {
        *self.etcd.name == *ETCD_KEYSPACE
            && self.client.store.is_none()
            && self.etcd.node.routing().look().keyspace_by_name(ETCD_KEYSPACE).is_none()
            && !self.sender.is_tenant_of(ETCD_KEYSPACE)
    }

    /// Refuses a read that would create the default store while no port, TLS name or user leads to a store with keys. The client
    /// is probably one of that store, and Kubernetes would take an empty store for the truth.
    pub(super) async fn check_no_store_is_stranded(&self) -> Result<(), Fault> {
        let deadline = Instant::now() + self.patience;
        let node = &self.etcd.node;
        let map = node.routing().map();
        let of_users: BTreeSet<&str> = map.users().accounts().map(|account| account.user.etcd_store()).collect();
        let mut stores: Vec<&str> = map.etcd_stores().map(|(name, _)| name).collect();
        stores.retain(|name| !of_users.contains(name) && map.policies().unusable(name).is_none());
        if stores.is_empty() {
            return Ok(());
        }
        let ports = etcd_ports::of_cluster(&self.process, node).await.ports;
        stores.retain(|name| ports.iter().all(|port| port.keyspace != *name && port.tls_suffix.is_empty()));
        for name in stores.into_iter().take(STORES_CHECKED_MAX) {
            let store = self.process.running()?.responder.etcd().store(name);
            if store.is_in_use(deadline).await? {
                return Err(stranded(Some(name).filter(|name| self.sender.sees(name))));
            }
        }
        Ok(())
    }
}

/// `store` is `None` if the sender may not know its name.
fn stranded(store: Option<&str>) -> Fault {
    let name = store.and_then(etcd_store_name).unwrap_or("NAME");
    Fault::unavailable(format_args!(
        "there is no default store, and no port, TLS name or user leads to the keys of the store {name}: see \
         `meridian etcd access --store {name}`, or make an empty default store with `meridian keyspace create {ETCD_KEYSPACE}`"
    ))
}
