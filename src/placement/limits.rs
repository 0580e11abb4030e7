//! The limits of the placement driver, and the checks of names, nodes and split points against them.
//!
//! The driver checks each command while it applies it. So these limits are part of the stored format: two releases that
//! run together must have the same ones. `state::rules` has the stricter ones with which old entries are replayed.

use super::access::{ALL, ANONYMOUS, Right, Role, User, is_plain_id, role_id, role_name};
use super::command::{Field, Refusal, RegisterNode, SplitPoints};
use super::map::{ETCD_KEYSPACE, Node, Standing, WEIGHT_MILLI_DEFAULT, etcd_store_name, is_etcd_store};
use bytes::Bytes;
use meridian_base::key::{KeyKind, Layout, NodeId, Span, integer_key, position_of_token, printable};
use meridian_base::words::counted;
use std::ops::RangeInclusive;

pub use meridian_map::{DEFAULT_KEYSPACE, KEYSPACES_MAX};

/// Most bytes of a keyspace's name.
pub const NAME_BYTES_MAX: usize = 64;
/// Most bytes of a cluster id or a zone.
pub const LABEL_BYTES_MAX: usize = 64;
/// Most bytes of an address: a host name of 255 bytes, a colon and a port of five digits.
pub const ADDRESS_BYTES_MAX: usize = 261;
/// Allowed replication factors. An even number of replicas survives no more failures than the odd number below it.
pub const REPLICAS: RangeInclusive<u32> = 1..=9;
/// Replication factor if neither the keyspace nor the cluster has one.
pub const REPLICAS_DEFAULT: u32 = 3;
/// Allowed weights of nodes, in thousandths.
pub const WEIGHT_MILLI: RangeInclusive<u32> = 10..=10_000;
/// Most partitions that a keyspace may be created with.
pub const PARTITIONS_PER_CREATE_MAX: usize = 1_024;
/// Most bytes of a split point.
pub const SPLIT_POINT_BYTES_MAX: usize = 1_024;
/// Most nodes in the map, with those that have [ended](crate::ended) and not left it yet.
pub const NODES_MAX: usize = 10_000;
/// Longest history of a keyspace: one day.
pub const HISTORY_MS_MAX: u64 = 86_400_000;
/// Most zones that a keyspace names for its leaders.
pub const LEADER_ZONES_MAX: usize = 5;
/// Most partitions at one time.
pub const PARTITIONS_MAX: usize = 200_000;
/// Most bytes of rows and remembered replies of a partition that is merged into its neighbour.
///
/// They become one log entry, so they are sent to other nodes in one message and written to the disk at once. At most
/// 32 MiB of messages can wait for a connection. Clients of the partition wait during the merge.
pub const MERGE_BYTES_MAX: u64 = 8 << 20;
/// Most users at one time, and most roles. Each store of etcd's API needs one of each.
pub const USERS_MAX: usize = 4_000;
/// Most grants of a user.
pub const GRANTS_MAX: usize = 100;
/// Most permissions of a role.
pub const PERMISSIONS_MAX: usize = 1_000;
/// Most common names of a user.
pub const COMMON_NAMES_MAX: usize = 16;
/// Most bytes of a common name. X.509 allows 64 characters.
pub const COMMON_NAME_BYTES_MAX: usize = 256;
/// Most quotas of keyspaces and users together.
pub const QUOTAS_MAX: usize = 8_192;
/// Most tokens of a user.
pub const TOKENS_MAX: usize = 100;
/// Most bytes of the id of a token.
pub const TOKEN_ID_BYTES_MAX: usize = 16;
/// The quota with which a named store of etcd's API begins, as an etcd does. A full node would stop the writes of all its stores.
pub const STORE_QUOTA_BYTES: u64 = 2 << 30;

fn field(field: Field, why: String) -> Refusal {
    Refusal::FieldInvalid { field, why }
}

/// Checks a keyspace's name.
///
/// # Errors
/// [`Refusal::NameInvalid`].
pub fn check_name(name: &str) -> Result<(), Refusal> {
    match etcd_store_name(name) {
        Some(store) if name.len() > NAME_BYTES_MAX => {
            let most = NAME_BYTES_MAX - (name.len() - store.len());
            Err(Refusal::NameInvalid(format!("the name of a store has at most {most} bytes")))
        }
        Some(store) => check_word("store", store, true),
        None if name == ETCD_KEYSPACE => Ok(()),
        None => check_word("keyspace", name, false),
    }
}

/// Checks that a keyspace of this name would be a store of etcd's API.
///
/// # Errors
/// [`Refusal::NameInvalid`].
pub fn check_store(keyspace: &str) -> Result<(), Refusal> {
    if is_etcd_store(keyspace) {
        return check_name(keyspace);
    }
    Err(Refusal::NameInvalid(format!("{} is neither _etcd nor _etcd.NAME", printable(keyspace.as_bytes()))))
}

/// Checks the id and the record of a role.
pub(super) fn check_role(id: &str, role: &Role, permissions_max: usize) -> Result<(), Refusal> {
    let refuse = |why: String| Err(field(Field::User, why));
    let name = role_name(&role.keyspace, id);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
        return refuse(format!("the name of a role has 1 to {NAME_BYTES_MAX} bytes, and no control character"));
    }
    if role.grants.len() > permissions_max {
        return refuse(format!("a role has at most {permissions_max} permissions"));
    }
    let store = &role.keyspace;
    if !store.is_empty() {
        check_store(store)?;
        if name == id && !is_plain_id(id) {
            return refuse(format!("as a role of {store}, {id} must be named {}", role_id(store, id)));
        }
        if !role.is_within(store) {
            return refuse(format!("a role of {store} has permissions only in that store"));
        }
    }
    for grant in &role.grants {
        check_store(&grant.keyspace)?;
        let longest = grant.prefix.len().max(grant.end.as_ref().map_or(0, Bytes::len));
        if !matches!(grant.right(), Right::Read | Right::Write) || longest > SPLIT_POINT_BYTES_MAX {
            return refuse(format!("a permission is read or write, on keys of at most {SPLIT_POINT_BYTES_MAX} bytes"));
        }
    }
    Ok(())
}

/// Checks a name. `what` is the kind of thing that has it.
pub(super) fn check_word(what: &str, name: &str, may_begin_with_digit: bool) -> Result<(), Refusal> {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"._-".contains(&byte);
    let refuse = |why: &str| Err(Refusal::NameInvalid(format!("{what} name {}: {why}", printable(name.as_bytes()))));
    if name.starts_with('_') {
        return refuse("names that begin with \"_\" are reserved");
    }
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return refuse(&format!("a name has 1 to {NAME_BYTES_MAX} bytes, this one has {}", name.len()));
    }
    let first = name.as_bytes()[0];
    if !(first.is_ascii_lowercase() || may_begin_with_digit && first.is_ascii_digit()) || !name.bytes().all(allowed) {
        return refuse("a name begins with a letter and has only a-z, 0-9, \".\", \"_\" and \"-\"");
    }
    Ok(())
}

/// Checks the name and the new record of a user.
///
/// # Errors
/// [`Refusal::NameInvalid`], [`Refusal::FieldInvalid`].
pub fn check_user(name: &str, user: &User) -> Result<(), Refusal> {
    // Kamaji names its users after UUIDs, which may begin with a digit.
    check_word("user", name, true)?;
    let refuse = |why: String| Err(field(Field::User, why));
    if user.grants.len() > GRANTS_MAX || user.tokens.len() > TOKENS_MAX {
        return refuse(format!("a user has at most {GRANTS_MAX} grants and {TOKENS_MAX} tokens"));
    }
    if name == ANONYMOUS && !user.tokens.is_empty() {
        return refuse(format!("{ANONYMOUS} has no tokens: it stands for the requests without one"));
    }
    if let Some(etcd) = &user.etcd {
        check_store(user.etcd_store())?;
        if etcd.roles.len() > GRANTS_MAX {
            return refuse(format!("a user has at most {GRANTS_MAX} roles"));
        }
    }
    check_common_names(name, user.common_names())?;
    for grant in &user.grants {
        if grant.keyspace != ALL {
            check_name(&grant.keyspace)?;
        }
        if grant.right() == Right::Nothing {
            return refuse("a grant has one of the rights read, write and admin".to_owned());
        }
        if !grant.prefix.is_empty() && (grant.keyspace == ALL || grant.right() == Right::Admin) {
            return refuse(format!("{grant}: only read and write on a single keyspace can have a prefix"));
        }
        if grant.prefix.len() > SPLIT_POINT_BYTES_MAX {
            return refuse(format!("a prefix has at most {SPLIT_POINT_BYTES_MAX} bytes"));
        }
    }
    for token in &user.tokens {
        let is_id = (1..=TOKEN_ID_BYTES_MAX).contains(&token.id.len())
            && token.id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        if !is_id || token.sha256.len() != 32 {
            return refuse(format!("a token has an id of 1 to {TOKEN_ID_BYTES_MAX} letters and digits, and a SHA-256"));
        }
    }
    Ok(())
}

fn check_common_names(user: &str, names: &[String]) -> Result<(), Refusal> {
    let refuse = |why: String| Err(field(Field::User, why));
    if names.len() > COMMON_NAMES_MAX {
        return refuse(format!("a user has at most {COMMON_NAMES_MAX} common names"));
    }
    for name in names {
        if name.is_empty() || name.len() > COMMON_NAME_BYTES_MAX || name.chars().any(char::is_control) {
            return refuse(format!("a common name has 1 to {COMMON_NAME_BYTES_MAX} bytes, and no control character"));
        }
        if user == ANONYMOUS || name == ANONYMOUS {
            return refuse(format!("{ANONYMOUS} stands for the requests without a token, and for no certificate"));
        }
    }
    Ok(())
}

/// Checks a cluster id.
///
/// # Errors
/// [`Refusal::FieldInvalid`].
pub fn check_cluster_id(cluster_id: &str) -> Result<(), Refusal> {
    if cluster_id.is_empty() || cluster_id.len() > LABEL_BYTES_MAX {
        return Err(field(Field::ClusterId, format!("a cluster id has 1 to {LABEL_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// The replication factor that a request asks for, where 0 means `default`.
///
/// # Errors
/// [`Refusal::FieldInvalid`].
pub fn replicas(asked: u32, default: u32) -> Result<u32, Refusal> {
    let meant = if asked == 0 { default } else { asked };
    if REPLICAS.contains(&meant) {
        return Ok(meant);
    }
    let (least, most) = REPLICAS.into_inner();
    Err(field(Field::Replicas, format!("{meant} replicas asked for, {least} to {most} are possible")))
}

/// Checks the fields of a process that registers, and makes a [`Node`] of it with the UUID in canonical form.
///
/// # Errors
/// [`Refusal::FieldInvalid`].
pub fn node(id: NodeId, process: &RegisterNode) -> Result<Node, Refusal> {
    let RegisterNode { uuid, address, zone, weight_milli, .. } = process;
    let uuid = uuid::Uuid::try_parse(uuid)
        .map_err(|error| field(Field::Uuid, format!("{} is no UUID: {error}", printable(uuid.as_bytes()))))?;
    check_address(address)?;
    check_zone(zone)?;
    let weight_milli = if *weight_milli == 0 { WEIGHT_MILLI_DEFAULT } else { *weight_milli };
    if !WEIGHT_MILLI.contains(&weight_milli) {
        let (least, most) = WEIGHT_MILLI.into_inner();
        let why = format!("a weight of {weight_milli}/1000, {least}/1000 to {most}/1000 are possible");
        return Err(field(Field::Weight, why));
    }
    let (uuid, address, zone) = (uuid.to_string(), address.clone(), zone.clone());
    Ok(Node { id, uuid, address, zone, weight_milli, ephemeral: process.ephemeral, standing: Standing::Active })
}

/// Checks the zone of a node. The empty name means no zone.
///
/// # Errors
/// [`Refusal::FieldInvalid`].
pub fn check_zone(zone: &str) -> Result<(), Refusal> {
    if zone.len() > LABEL_BYTES_MAX || zone.chars().any(|c| c.is_control() || c.is_whitespace()) {
        let why = format!("a zone has at most {LABEL_BYTES_MAX} bytes and no white space");
        return Err(field(Field::Zone, why));
    }
    Ok(())
}

/// Checks the address of a node.
///
/// # Errors
/// It is not `host:port`.
pub fn check_address(address: &str) -> Result<(), Refusal> {
    let sound = address.len() <= ADDRESS_BYTES_MAX
        && !address.chars().any(|c| c.is_control() || c.is_whitespace())
        && address
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0));
    if sound {
        return Ok(());
    }
    let why = format!("{} is not an address that others can reach, such as host:7700", printable(address.as_bytes()));
    Err(field(Field::Address, why))
}

/// A weight in thousandths, as in [`RegisterNode::weight_milli`]. 0 means the default weight of 1.
///
/// # Errors
/// [`Refusal::FieldInvalid`].
pub fn weight_milli(weight: f64) -> Result<u32, Refusal> {
    let (least, most) = WEIGHT_MILLI.into_inner();
    let milli = (weight * f64::from(WEIGHT_MILLI_DEFAULT)).round();
    if weight == 0.0 {
        Ok(WEIGHT_MILLI_DEFAULT)
    } else if milli >= f64::from(least) && milli <= f64::from(most) {
        Ok(milli as u32)
    } else {
        Err(field(Field::Weight, format!("a weight of {weight}, {} to {} are possible", 0.01, 10)))
    }
}

/// The spans of a new keyspace's partitions, in order.
///
/// # Errors
/// [`Refusal::FieldInvalid`] if a keyspace of this kind and layout cannot be split like this.
pub fn spans(kind: KeyKind, layout: Layout, split_points: &SplitPoints) -> Result<Vec<Span>, Refusal> {
    if let KeyKind::Integer { max: 0 } = kind {
        return Err(field(Field::Max, "integer keys lie in [0, max): max has to be at least 1".to_owned()));
    }
    let points = match split_points {
        SplitPoints::Even(count) => even_points(kind, layout, (*count).max(1))?,
        SplitPoints::At(keys) => {
            check_split_points(kind, layout, keys)?;
            keys.clone()
        }
    };
    let starts = std::iter::once(Bytes::new()).chain(points.iter().cloned());
    let ends = points.iter().cloned().map(Some).chain([None]);
    Ok(starts.zip(ends).map(|(start, end)| Span::new(start, end)).collect())
}

fn even_points(kind: KeyKind, layout: Layout, count: u32) -> Result<Vec<Bytes>, Refusal> {
    if count as usize > PARTITIONS_PER_CREATE_MAX {
        let why = format!("{count} partitions asked for, 1 to {PARTITIONS_PER_CREATE_MAX} are possible");
        return Err(field(Field::Partitions, why));
    }
    if count == 1 {
        return Ok(Vec::new());
    }
    // The number of tokens, 2^64, does not fit into 64 bits.
    let point = |width: u128, i: u32| (width * u128::from(i) / u128::from(count)) as u64;
    match (layout, kind) {
        (Layout::Hashed, _) => Ok((1..count).map(|i| position_of_token(point(1 << 64, i))).collect()),
        (Layout::Ordered, KeyKind::Integer { max }) if u64::from(count) <= max => {
            Ok((1..count).map(|i| integer_key(point(max.into(), i))).collect())
        }
        (Layout::Ordered, KeyKind::Integer { max }) => Err(field(
            Field::Partitions,
            format!("{} asked for, and there are only {}", counted(count, "partition"), counted(max, "key")),
        )),
        (Layout::Ordered, KeyKind::Bytes) => {
            let why = "an ordered keyspace of bytes cannot be split evenly: name the keys to split at in split_at";
            Err(field(Field::Partitions, why.to_owned()))
        }
    }
}

fn check_split_points(kind: KeyKind, layout: Layout, keys: &[Bytes]) -> Result<(), Refusal> {
    let refuse = |why: String| Err(field(Field::SplitAt, why));
    if !keys.is_empty() && (kind, layout) != (KeyKind::Bytes, Layout::Ordered) {
        return refuse("only an ordered keyspace of bytes is split at keys; give a number of partitions".to_owned());
    }
    if keys.len() >= PARTITIONS_PER_CREATE_MAX {
        return refuse(format!("{} keys, at most {} are possible", keys.len(), PARTITIONS_PER_CREATE_MAX - 1));
    }
    if let Some(key) = keys.iter().find(|key| key.is_empty() || key.len() > SPLIT_POINT_BYTES_MAX) {
        return refuse(format!("a key to split at has 1 to {SPLIT_POINT_BYTES_MAX} bytes, this one has {}", key.len()));
    }
    if let Some(pair) = keys.windows(2).find(|pair| pair[0] >= pair[1]) {
        let (a, b) = (printable(&pair[0]), printable(&pair[1]));
        return refuse(format!("keys must ascend strictly, and {a} is followed by {b}"));
    }
    Ok(())
}

#[cfg(test)]
#[path = "tests/limits.rs"]
mod tests;
