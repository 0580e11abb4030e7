//! `meridian keyspace quota` and `meridian user quota`: show and change quotas.

use crate::{failure::Failure, options::Format, output::Output, remote::Remote};
use clap::Args;
use indicatif::{HumanBytes, HumanCount};
use meridian_node::config::units;
use meridian_proto::v1;
use serde_json::{Value, json};

/// Whose quota to show or to change. Limits that are left out stay.
#[derive(Args, Debug)]
pub struct Quota {
    /// Name; without it, all quotas are listed
    name: Option<String>,
    /// Most bytes of keys and values, such as 2GiB; none or 0 removes the limit
    #[arg(long, value_name = "SIZE", requires = "name", value_parser = |text: &str| limit(text, units::bytes))]
    bytes: Option<u64>,
    /// Most rows; none or 0 removes the limit
    #[arg(long, value_name = "COUNT", requires = "name", value_parser = |text: &str| limit(text, count))]
    rows: Option<u64>,
    /// Most requests per second, on all nodes together; none or 0 removes the limit
    #[arg(long, value_name = "COUNT", requires = "name", value_parser = |text: &str| limit(text, count))]
    requests_per_s: Option<u64>,
}

fn limit(text: &str, parse: fn(&str) -> Result<u64, String>) -> Result<u64, String> {
    if text.trim().eq_ignore_ascii_case("none") { Ok(0) } else { parse(text) }
}

fn count(text: &str) -> Result<u64, String> {
    text.trim().replace('_', "").parse().map_err(|_| format!("{text:?} is not a whole number such as 50000"))
}

/// Runs the command for keyspaces, or for users if `is_user`.
///
/// # Errors
/// When the command is refused or the cluster gives no answer.
pub async fn run(args: &Quota, is_user: bool, remote: &Remote, output: &mut Output) -> Result<(), Failure> {
    let (admin, name) = (remote.client().admin(), args.name.clone().unwrap_or_default());
    let Quota { bytes: bytes_max, rows: rows_max, requests_per_s: requests_per_s_max, .. } = *args;
    let owner = |quota: &v1::Quota| if is_user { quota.user.clone() } else { quota.keyspace.clone() };
    let is_change = bytes_max.or(rows_max).or(requests_per_s_max).is_some();
    let quotas = if is_change {
        let (keyspace, user) = if is_user { (String::new(), name.clone()) } else { (name.clone(), String::new()) };
        vec![admin.set_quota(v1::SetQuotaRequest { keyspace, user, bytes_max, rows_max, requests_per_s_max }).await?]
    } else {
        let is_asked = |quota: &v1::Quota| !owner(quota).is_empty() && (name.is_empty() || owner(quota) == name);
        admin.quotas().await?.into_iter().filter(is_asked).collect()
    };
    match output.format {
        Format::Json => quotas.iter().try_for_each(|quota| {
            let mut object = json_of(quota);
            object[if is_user { "user" } else { "keyspace" }] = owner(quota).into();
            output.json(&object)
        }),
        Format::Plain => quotas.iter().try_for_each(|quota| output.line(&owner(quota))),
        Format::Table if quotas.is_empty() => output.line("no quota"),
        Format::Table => {
            let row = |quota: &v1::Quota| [owner(quota)].into_iter().chain(texts(quota)).collect();
            let header = [if is_user { "USER" } else { "KEYSPACE" }, "BYTES", "ROWS", "REQUESTS/S"];
            output.table(&header, quotas.iter().map(row).collect())
        }
    }
}

/// The quota of a keyspace with its use. Without a quota, the use comes from the loads of its partitions, if all are known.
pub(crate) async fn of_keyspace(remote: &Remote, shown: &v1::GetKeyspaceReply) -> Result<Option<v1::Quota>, Failure> {
    let quotas = remote.client().admin().quotas().await?;
    let is_own = |quota: &v1::Quota| shown.keyspace.as_ref().is_some_and(|keyspace| keyspace.name == quota.keyspace);
    let add = |sum: v1::Quota, status: &v1::PartitionStatus| {
        let load = status.load?;
        let requests_per_s = sum.requests_per_s + u64::from(load.reads_per_s) + u64::from(load.writes_per_s);
        Some(v1::Quota { bytes: sum.bytes + load.bytes, rows: sum.rows + load.rows, requests_per_s, ..sum })
    };
    Ok(quotas.into_iter().find(is_own).or_else(|| shown.statuses.iter().try_fold(v1::Quota::default(), add)))
}

/// The bytes, the rows and the requests per second, each with its limit if it has one.
pub(crate) fn texts(quota: &v1::Quota) -> [String; 3] {
    let text = |used: u64, limit: u64, text: fn(u64) -> String| match limit {
        0 => text(used),
        limit => format!("{} of {}", text(used), text(limit)),
    };
    let count = |count| HumanCount(count).to_string();
    [
        text(quota.bytes, quota.bytes_max, |bytes| HumanBytes(bytes).to_string()),
        text(quota.rows, quota.rows_max, count),
        text(quota.requests_per_s, quota.requests_per_s_max, count),
    ]
}

pub(crate) fn json_of(quota: &v1::Quota) -> Value {
    let limit = |limit: u64| (limit > 0).then_some(limit);
    json!({
        "bytes": quota.bytes, "rows": quota.rows, "requests_per_s": quota.requests_per_s,
        "bytes_max": limit(quota.bytes_max), "rows_max": limit(quota.rows_max),
        "requests_per_s_max": limit(quota.requests_per_s_max),
    })
}
