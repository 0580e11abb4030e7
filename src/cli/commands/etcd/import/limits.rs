//! Finds out whether the source takes larger requests than the store. etcd does not tell its limits, so requests that only read try them.

use super::{
    source::{Source, UNBOUNDED, is, refused},
    verdict::Missing,
};
use crate::{commands::etcd::access::Access, failure::Failure};
use meridian_etcd::{Fault, REQUEST_BYTES_MAX, TXN_OPS_MAX, pb};
use meridian_node::config::bounds::{ETCD_REQUEST_BYTES_SET_MAX, ETCD_TXN_OPS_SET_MAX};
use meridian_proto::v1::EtcdPort;
use prost::Message as _;
use tonic::Code;

/// etcd takes reads that are this much longer than `--max-request-bytes`.
const READ_EXCESS_BYTES: u64 = 512 << 10;

/// A limit that both sides can set.
pub(super) struct RequestLimit {
    /// The flag of etcd.
    flag: &'static str,
    /// The variable of the setting here.
    variable: &'static str,
    default: usize,
    highest: u64,
    of_port: fn(&EtcdPort) -> u64,
    /// A transaction that passes only with a limit of at least this value.
    probe: fn(u64) -> pb::TxnRequest,
}

const TXN_OPS: RequestLimit = RequestLimit {
    flag: "--max-txn-ops",
    variable: "MERIDIAN_ETCD_TXN_OPS_MAX",
    default: TXN_OPS_MAX,
    highest: ETCD_TXN_OPS_SET_MAX,
    of_port: |port| port.txn_ops_max,
    probe: |count| compares(count as usize, 0),
};

pub(super) const REQUEST_BYTES: RequestLimit = RequestLimit {
    flag: "--max-request-bytes",
    variable: "MERIDIAN_ETCD_REQUEST_BYTES_MAX",
    default: REQUEST_BYTES_MAX,
    highest: ETCD_REQUEST_BYTES_SET_MAX,
    of_port: |port| port.request_bytes_max,
    probe: |limit| {
        let bytes = (limit + READ_EXCESS_BYTES) as usize;
        // The framing of a shorter value can be shorter, too.
        let mut txns = (bytes - FRAMING_BYTES_MAX..).map(|value_bytes| compares(1, value_bytes));
        txns.find(|txn| txn.encoded_len() >= bytes).unwrap_or_default()
    },
};
const FRAMING_BYTES_MAX: usize = 16;

/// etcd ends at the first compare, because that fails.
fn compares(count: usize, value_bytes: usize) -> pb::TxnRequest {
    let compare = pb::Compare {
        key: UNBOUNDED,
        target: pb::compare::CompareTarget::Value.into(),
        target_union: Some(pb::compare::TargetUnion::Value(vec![0; value_bytes].into())),
        ..Default::default()
    };
    pb::TxnRequest { compare: vec![compare; count], ..Default::default() }
}

impl RequestLimit {
    /// The lowest value among the ports that can serve the store.
    pub(super) fn here(&self, Access { store, reply }: &Access) -> u64 {
        let ports = reply.ports.iter().filter(|port| port.keyspace.is_empty() || port.keyspace == *store);
        ports.map(self.of_port).min().filter(|limit| *limit > 0).unwrap_or(self.default as u64)
    }

    /// The value of the source, if it is above `here`. `highest + 1` stands for all beyond.
    async fn above(&self, here: u64, source: &Source) -> Result<Option<u64>, Failure> {
        let mut taken = here;
        let mut too_high = self.highest + 2;
        let mut next = here + 1;
        while taken < next {
            match source.try_limit(&(self.probe)(next)).await? {
                Ok(()) => taken = next,
                Err(status) if is_about_limit(&status) => too_high = next,
                Err(status) => return Err(refused("a transaction that only reads", &status)),
            }
            next = taken.midpoint(too_high);
        }
        Ok((taken > here).then_some(taken))
    }
}

fn is_about_limit(status: &tonic::Status) -> bool {
    status.code() == Code::ResourceExhausted || is(status, &Fault::TOO_MANY_OPS) || is(status, &Fault::TOO_LARGE)
}

/// The limits that are higher in the source.
#[derive(Default)]
pub(super) struct HigherLimits {
    /// Those that the operator can raise.
    pub(super) missing: Vec<Missing>,
    /// Those that no setting reaches, or that are unknown.
    pub(super) warnings: Vec<String>,
}

pub(super) async fn compare(source: &Source, access: &Access) -> HigherLimits {
    let mut found = HigherLimits::default();
    for limit @ RequestLimit { flag, variable, highest, .. } in [TXN_OPS, REQUEST_BYTES] {
        let here = limit.here(access);
        let there = match limit.above(here, source).await {
            Ok(Some(there)) => there,
            Ok(None) => continue,
            // A proxy or a thin link may carry all that the import needs, but no such request.
            Err(_) => {
                found.warnings.push(format!("the etcd's {flag} could not be found; check that it is at most {here}"));
                continue;
            }
        };

        if there > highest {
            found.warnings.push(format!("the etcd's {flag} is above {highest}, and requests beyond that fail here"));
        }

        if here < highest {
            let why = format!("the etcd's {flag} is above {here}, the limit here. Restart the nodes with this setting");
            let command = format!("{variable}={} meridian start", there.min(highest));
            found.missing.push(Missing::new("lower_limit", why, [command]));
        }
    }
    found
}
