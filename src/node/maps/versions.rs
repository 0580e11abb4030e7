//! The answer of a node to each change of the map: the versions that it has.

use crate::Node;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

/// The versions of the maps that a node has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Versions {
    /// The map that survives a crash.
    pub(crate) saved: u64,
    /// The map by which the node executes requests.
    pub(crate) used: u64,
    /// The map in its replica of the placement driver. 0 if the node has none, or does not tell.
    pub(crate) of_driver: u64,
}

impl Versions {
    /// The versions of this node, without that of the driver.
    pub(crate) fn of(node: &Node) -> Self {
        Self { saved: node.saved_map.version(), used: node.routing.look().version(), of_driver: 0 }
    }

    /// All versions of this node. This waits while its replica of the driver applies a command.
    pub(crate) fn with_driver(node: &Node) -> Self {
        let of_driver = node.driver_group().map(|group| group.read(|machine, _| machine.state().map().version()));
        Self { of_driver: of_driver.unwrap_or(0), ..Self::of(node) }
    }

    pub(crate) fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        for version in [self.saved, self.used, self.of_driver] {
            out.put_u64(version);
        }
        out.freeze()
    }

    pub(super) fn decode(mut answer: Bytes) -> Option<Self> {
        let saved = answer.try_get_u64().ok()?;
        let used = answer.try_get_u64().ok()?;
        let of_driver = answer.try_get_u64().ok()?;
        Some(Self { saved, used, of_driver })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_has_three_versions() {
        let versions = Versions { saved: 5, used: 6, of_driver: 7 };
        let answer = versions.encode();
        assert_eq!(answer, [5_u64, 6, 7].map(u64::to_be_bytes).concat());
        assert_eq!(Versions::decode(answer.clone()), Some(versions));
        assert_eq!(Versions::decode(answer.slice(..8)), None);
        assert_eq!(Versions::decode(Bytes::new()), None);
    }
}
