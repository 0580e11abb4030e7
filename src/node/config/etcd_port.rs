//! The value of the setting `etcd.listen`.

use super::setting::{SettingValue, Unit, list};
use meridian_placement::{etcd_keyspace, limits};
use std::{fmt, net::SocketAddr, str::FromStr};

/// An address at which a node speaks etcd's API.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EtcdPort {
    /// The address.
    pub address: SocketAddr,
    /// The keyspace of the only store that it serves. `None`: the TLS name or the user chooses.
    pub store: Option<String>,
}

impl FromStr for EtcdPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (address, store) = text.split_once('=').map_or((text, None), |(address, store)| (address, Some(store)));
        let address = address.parse().map_err(|_| format!("{address:?} is not IP:port, e.g. 0.0.0.0:2379"))?;
        let store = store.map(etcd_keyspace);
        store.as_deref().map(limits::check_store).transpose().map_err(|refusal| refusal.to_string())?;
        Ok(Self { address, store })
    }
}

impl fmt::Display for EtcdPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)?;
        self.store.iter().try_for_each(|store| write!(f, "={store}"))
    }
}

impl SettingValue for Vec<EtcdPort> {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), String> {
        *self = list(text).iter().map(|port| port.parse()).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn to_text(&self, _: Unit) -> String {
        self.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_may_name_its_store() {
        let mut ports = Vec::<EtcdPort>::new();
        ports.set(" 0.0.0.0:1, [::1]:2=events,0.0.0.0:3=_etcd", Unit::Count).unwrap();
        for wrong in ["0.0.0.0:1=", "0.0.0.0:1=Events", "events", "host:1=a"] {
            assert!(ports.set(wrong, Unit::Count).is_err(), "{wrong}");
        }
        assert_eq!(ports.to_text(Unit::Count), "0.0.0.0:1,[::1]:2=_etcd.events,0.0.0.0:3=_etcd");
    }
}
