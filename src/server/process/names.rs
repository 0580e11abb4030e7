//! The names that operators gave to nodes.
//!
//! Only people and the command line use names. Nodes identify each other by id. A node sends its name whenever it
//! connects to another one. Each node keeps the names that it has received in `names.json` in its data directory, and
//! sends them to nodes that join. So the name of a dead node is still known.

use meridian_base::key::NodeId;
use meridian_node::{
    config::is_node_name,
    identity::{DataDir, Folder, small_files::SmallFiles},
};
use meridian_placement::limits::NODES_MAX;
use meridian_proto::internal::NodeName;
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, sync::Arc};

/// File in the data directory. It holds a JSON object with a name for each node id.
const NAMES_FILE: &str = "names.json";

/// The names that this node knows.
pub(crate) struct Names {
    /// `None`: the node has no data directory, and forgets the names when it stops.
    place: Option<(Folder, Arc<SmallFiles>)>,
    known: Mutex<BTreeMap<u64, String>>,
}

impl Names {
    /// Reads the names from the data directory. If the file cannot be read, the node begins without names, and learns
    /// those of all nodes that connect to it.
    pub(crate) fn open(data: Option<&DataDir>) -> Self {
        let place = data.map(|data| (data.folders()[0].clone(), Arc::clone(data.small_files())));
        let read = |(folder, files): &(Folder, Arc<SmallFiles>)| -> io::Result<BTreeMap<u64, String>> {
            let bytes = files.read(&folder.path.join(NAMES_FILE), &folder.reserve)?;
            Ok(bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?.unwrap_or_default())
        };
        let kept = place.as_ref().map_or_else(|| Ok(BTreeMap::new()), read);
        let known = kept.unwrap_or_else(|error| {
            tracing::warn!(%error, file = NAMES_FILE, "the names of other nodes cannot be read; they are learned anew");
            BTreeMap::new()
        });
        Self { place, known: Mutex::new(known) }
    }

    /// Notes the name that a node has sent. An empty name means that it has none.
    pub(crate) fn learn(&self, node: NodeId, name: &str) {
        let mut known = self.known.lock();
        if known.get(&node.0).map_or("", String::as_str) == name {
            return;
        }
        if name.is_empty() {
            known.remove(&node.0);
        } else if is_node_name(name) && known.len() < NODES_MAX {
            known.insert(node.0, name.to_owned());
        } else {
            return;
        }
        self.keep(&known);
    }

    /// Notes names that another node knows, except for nodes whose names are known here already.
    pub(crate) fn learn_missing(&self, heard: &[NodeName]) {
        for NodeName { node, name } in heard {
            if !self.known.lock().contains_key(node) {
                self.learn(NodeId(*node), name);
            }
        }
    }

    /// Drops the names of the nodes that have left the map.
    pub(crate) fn forget(&self, is_forgotten: &dyn Fn(NodeId) -> bool) {
        let mut known = self.known.lock();
        let before = known.len();
        known.retain(|node, _| !is_forgotten(NodeId(*node)));
        if known.len() < before {
            self.keep(&known);
        }
    }

    /// The name of a node, or an empty string.
    pub(crate) fn of(&self, node: u64) -> String {
        self.known.lock().get(&node).cloned().unwrap_or_default()
    }

    /// All names, for a node that joins.
    pub(crate) fn all(&self) -> Vec<NodeName> {
        self.known.lock().iter().map(|(node, name)| NodeName { node: *node, name: name.clone() }).collect()
    }

    /// Writes the file again. It is small, and only written when a name changes.
    fn keep(&self, known: &BTreeMap<u64, String>) {
        let Some((folder, files)) = &self.place else { return };
        let bytes = serde_json::to_vec_pretty(known).expect("names are plain data");
        if let Err(error) = files.replace_unsynced(&folder.path.join(NAMES_FILE), &folder.reserve, &bytes) {
            tracing::warn!(%error, file = NAMES_FILE, "the names of nodes could not be saved");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_survive_a_restart_and_are_sent_to_other_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let names = Names::open(Some(&data));
        names.learn(NodeId(3), "berlin");
        names.learn(NodeId(4), "paris");
        names.learn(NodeId(5), "n2");
        names.learn(NodeId(4), "");
        let again = Names::open(Some(&data));
        assert_eq!(
            [3, 4, 5].map(|id| again.of(id)),
            ["berlin", "", ""],
            "a name that looks like a node id is not accepted"
        );
        let joined = Names::open(None);
        joined.learn(NodeId(6), "rome");
        joined.learn_missing(&again.all());
        joined.learn_missing(&[NodeName { node: 6, name: "oslo".into() }]);
        assert_eq!([3, 6].map(|id| joined.of(id)), ["berlin", "rome"], "the name that the node itself has sent stays");
        std::fs::write(data.join(NAMES_FILE), "{").unwrap();
        drop(data);
        let data = DataDir::open(dir.path()).unwrap();
        assert_eq!(Names::open(Some(&data)).of(3), "", "a damaged file stops nothing");
    }
}
