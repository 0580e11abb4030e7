//! How commands name nodes and partitions. A node has an id (`n3`), an address, and perhaps a name that the operator
//! gave with `--name`. A partition has an id (`p7`).
//!
//! Invariant: a command never affects another node than the one that was meant. No operator can give a name such as `n3`,
//! so this is the node with the id 3, unless the machine of another node is called n3. That is refused, and so is a name
//! that several nodes have.

use super::{failure::Failure, options::Options, remote::Remote};
use meridian_base::error::ErrorKind;
use meridian_node::config;
use meridian_proto::v1;
use std::{collections::BTreeMap, fmt};

/// A node as an argument names it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeRef {
    /// The id as a number: `3`.
    Id(u64),
    /// The id as tables show it: `n3`. This can also be the name of a machine.
    Label(u64),
    /// The name from the operator, or the address.
    Name(String),
}

/// The node that an argument means.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    /// Its id.
    pub id: u64,
    /// Its address. Empty: the cluster has no such node.
    pub address: String,
}

impl fmt::Display for Found {
    /// `n3 at h3:7170`
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.id)?;
        if self.address.is_empty() { Ok(()) } else { write!(f, " at {}", self.address) }
    }
}

/// Reads the id, the name or the address of a node.
///
/// # Errors
/// A message if the text is none of these.
pub fn node(text: &str) -> Result<NodeRef, String> {
    let id = |digits: &str| digits.parse().ok().filter(|id| *id > 0);
    if let Some(id) = id(text) {
        return Ok(NodeRef::Id(id));
    }
    if let Some(id) = text.strip_prefix('n').and_then(id) {
        return Ok(NodeRef::Label(id));
    }
    if config::is_node_name(text) || config::is_host_port(text) {
        return Ok(NodeRef::Name(text.to_owned()));
    }
    Err(format!("{text:?} is not a node such as n3, nor a name or an address of one; `meridian node list` shows all"))
}

impl NodeRef {
    /// Asks the cluster which node this is.
    ///
    /// # Errors
    /// A usage error if no node has the name, or if it can mean several nodes; or an error of the cluster.
    pub async fn find(&self, remote: &Remote) -> Result<Found, Failure> {
        let nodes = remote.nodes().await?;
        let nodes: Vec<v1::Node> = nodes.into_iter().filter_map(|status| status.node).collect();
        let id = match self {
            Self::Id(id) => Ok(*id),
            Self::Label(id) => check_label(&nodes, *id).map(|()| *id),
            Self::Name(name) => find(&nodes, name),
        };
        let id = id.map_err(|message| Failure::Usage(format!("error: {message}")))?;
        let address = nodes.into_iter().find(|node| node.id == id).map(|node| node.address).unwrap_or_default();
        Ok(Found { id, address })
    }

    /// The id of the node.
    ///
    /// # Errors
    /// As of [`Self::find`].
    pub async fn id(&self, remote: &Remote) -> Result<u64, Failure> {
        Ok(self.find(remote).await?.id)
    }
}

/// Checks that the machine of another node is not called like the node with this id. For example, the node n4 can run on
/// the machine n3, after n3 was replaced, and the node n5 on the machine n4.
fn check_label(nodes: &[v1::Node], id: u64) -> Result<(), String> {
    let label = format!("n{id}");
    let is_called_so = |node: &&v1::Node| {
        let host = node.address.rsplit_once(':').map_or("", |(host, _)| host);
        host.split('.').next().is_some_and(|first| first.eq_ignore_ascii_case(&label))
    };
    let mut others = nodes.iter().filter(|node| node.id != id && is_present(node));
    let Some(other) = others.find(is_called_so) else { return Ok(()) };
    let (other_id, there) = (other.id, &other.address);
    Err(match nodes.iter().find(|node| node.id == id) {
        Some(node) => format!(
            "{label} is the id of the node at {}, and the name of the machine of n{other_id} at {there}; nothing was changed. \
             Write {id} for the first, or {there} for the second",
            node.address
        ),
        None => format!("no node has the id {label}; if you mean the machine {label}, write {there}"),
    })
}

/// The id of the node with this name or address. If a new node has taken over the name of a removed one, the new node
/// is meant.
fn find(nodes: &[v1::Node], name: &str) -> Result<u64, String> {
    let named: Vec<&v1::Node> = nodes.iter().filter(|node| node.name == name || node.address == name).collect();
    let present: Vec<&v1::Node> = named.iter().copied().filter(|node| is_present(node)).collect();
    match if present.is_empty() { named } else { present }.as_slice() {
        [one] => Ok(one.id),
        [] => Err(format!("no node is called {name}; `meridian node list` shows all")),
        many => {
            let shown = |node: &&v1::Node| {
                let state = if node.alive { "alive" } else { "DOWN" };
                format!("n{} ({}, {state})", node.id, node.address)
            };
            let many: Vec<String> = many.iter().map(shown).collect();
            Err(format!("more than one node is called {name}: {}; give the id instead", many.join(", ")))
        }
    }
}

/// Reads the id of a partition: `p7` or `7`.
pub(super) fn partition_id(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix('p').unwrap_or(text).parse();
    number.map_err(|_| format!("{text:?} is not a partition such as p7"))
}

/// The keyspace of the partition with this id, or `None` if there is no such partition.
///
/// # Errors
/// A usage error if `--keyspace` names another keyspace, or an error of the cluster.
pub(super) async fn keyspace_of(remote: &Remote, options: &Options, partition: u64) -> Result<Option<String>, Failure> {
    match remote.explain_partition(partition).await {
        Ok(explained) => {
            check_keyspace(options, partition, &explained.keyspace)?;
            Ok(Some(explained.keyspace))
        }
        Err(error) if error.kind() == ErrorKind::WrongPartition => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Refuses a partition if the command line names another keyspace with `--keyspace`.
pub(super) fn check_keyspace(options: &Options, partition: u64, keyspace: &str) -> Result<(), Failure> {
    if !options.given.keyspace || options.keyspace == keyspace {
        return Ok(());
    }
    let named = &options.keyspace;
    Err(Failure::Usage(format!(
        "error: p{partition} belongs to keyspace {keyspace}, not to {named}; nothing was changed. `meridian partition \
         list --keyspace {named}` shows the partitions of {named}"
    )))
}

/// Whether a node belongs to the cluster, even if it is down.
#[must_use]
pub fn is_present(node: &v1::Node) -> bool {
    !matches!(node.standing(), v1::NodeStanding::Gone | v1::NodeStanding::Removed)
}

/// Names of nodes by id, for tables and messages.
#[derive(Clone, Debug, Default)]
pub struct Names(BTreeMap<u64, String>);

impl Names {
    /// The names of these nodes.
    pub fn of<'a>(nodes: impl IntoIterator<Item = &'a v1::Node>) -> Self {
        let named = nodes.into_iter().filter(|node| !node.name.is_empty());
        Self(named.map(|node| (node.id, node.name.clone())).collect())
    }

    /// Asks the cluster for the names. If it does not answer, there are none, and only ids are shown.
    pub async fn ask(remote: &Remote) -> Self {
        let nodes = remote.nodes().await.unwrap_or_default();
        Self::of(nodes.iter().filter_map(|status| status.node.as_ref()))
    }

    /// Whether no node has a name.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `n3`, or `n3 (berlin)`.
    #[must_use]
    pub fn label(&self, id: u64) -> String {
        self.0.get(&id).map_or_else(|| format!("n{id}"), |name| format!("n{id} ({name})"))
    }

    /// Adds names behind the ids of nodes in a text from the cluster. Keys are in quotes there, and stay as they are.
    #[must_use]
    pub fn annotate(&self, text: &str) -> String {
        let mut is_in_quotes = false;
        let mut annotated = String::with_capacity(text.len());
        for word in text.split_inclusive(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c)) {
            let (id, rest) = word.split_at(word.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(word.len()));
            let number = id.strip_prefix('n').and_then(|number| number.parse().ok());
            match number.filter(|number| !is_in_quotes && self.0.contains_key(number) && !rest.starts_with(['-', '_']))
            {
                Some(number) => annotated.push_str(&self.label(number)),
                None => annotated.push_str(id),
            }
            annotated.push_str(rest);
            is_in_quotes ^= rest.ends_with('"');
        }
        annotated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_named(id: u64, name: &str, standing: v1::NodeStanding) -> v1::Node {
        let address = format!("host{id}:7170");
        v1::Node { id, name: name.into(), address, standing: standing.into(), ..v1::Node::default() }
    }

    #[test]
    fn nodes_are_named_by_id_name_or_address() {
        assert_eq!((node("n3"), node("12")), (Ok(NodeRef::Label(3)), Ok(NodeRef::Id(12))));
        for name in ["berlin", "meridian-0", "node3", "n3:7170", "10.0.0.1:7170", "[::1]:7170"] {
            assert_eq!(node(name), Ok(NodeRef::Name(name.into())));
        }
        for bad in ["", "n", "n0", "3n", "N3", "p2", "-1", "all", "a b"] {
            assert!(node(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn partitions_are_named_by_id() {
        assert_eq!((partition_id("p7"), partition_id("5")), (Ok(7), Ok(5)));
        assert!(partition_id("n2").is_err() && partition_id("").is_err());
    }

    #[test]
    fn a_name_that_several_nodes_have_is_refused() {
        use v1::NodeStanding::{Active, Gone, Removed};
        let nodes = [
            node_named(1, "a", Active),
            node_named(2, "b", Removed),
            node_named(3, "b", Active),
            node_named(4, "c", Active),
            node_named(5, "c", Active),
            node_named(6, "d", Gone),
        ];
        assert_eq!((find(&nodes, "a"), find(&nodes, "host4:7170")), (Ok(1), Ok(4)));
        assert_eq!(find(&nodes, "b"), Ok(3), "the node that has replaced n2");
        assert_eq!(find(&nodes, "d"), Ok(6), "no other node has the name");
        let two = find(&nodes, "c").unwrap_err();
        assert!(two.contains("n4") && two.contains("n5"), "{two}");
        assert!(find(&nodes, "e").unwrap_err().contains("no node is called e"));
    }

    #[test]
    fn the_id_of_one_node_that_is_the_machine_of_another_is_refused() {
        use v1::NodeStanding::{Active, Gone, Removed};
        let at = |id, address: &str, standing| v1::Node { address: address.into(), ..node_named(id, "", standing) };
        // n3 was replaced on its machine, and the machine n4 was added.
        let nodes = [
            at(1, "n1:7170", Active),
            at(3, "n3:7170", Gone),
            at(4, "n3:7170", Active),
            at(5, "N4.example.com:7170", Active),
            at(6, "n7:7170", Removed),
        ];
        let refused = check_label(&nodes, 4).unwrap_err();
        for part in ["n3:7170", "n5 at N4.example.com:7170", "Write 4 for the first"] {
            assert!(refused.contains(part), "{part} in {refused}");
        }
        assert!(check_label(&nodes, 3).is_err(), "the machine n3 runs n4");
        assert_eq!((check_label(&nodes, 1), check_label(&nodes, 5), check_label(&nodes, 7)), (Ok(()), Ok(()), Ok(())));
        assert!(check_label(&nodes[3..], 4).unwrap_err().contains("no node has the id n4"));
    }

    #[test]
    fn names_are_shown_behind_ids() {
        let names = Names::of(&[
            node_named(3, "berlin", v1::NodeStanding::Active),
            node_named(4, "", v1::NodeStanding::Active),
        ]);
        assert_eq!((names.label(3).as_str(), names.label(4).as_str()), ("n3 (berlin)", "n4"));
        let text = "n3, n4 out of contact; it is to be split at \"n3\" on n3: see n31, host-n3 and n3-x, n3";
        let expected = "n3 (berlin), n4 out of contact; it is to be split at \"n3\" on n3 (berlin): see n31, host-n3 and \
                        n3-x, n3 (berlin)";
        assert_eq!(names.annotate(text), expected);
    }
}
