//! What the nodes of a large cluster tell each other. These are protobuf messages, so later
//! releases may add fields. Never change the number or the type of a field.

use super::condition::Condition;
use crate::limits::quotas::QuotaSum;
use bytes::Bytes;

/// A ping with the clocks and the condition of its sender ([`Kind::Beat`](meridian_transport::Kind::Beat)).
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Beat {
    /// Whether the sender asks for pings in turn.
    #[prost(bool, tag = "1")]
    pub(crate) wants_pings: bool,
    /// See [`Full::number`](crate::limits::full::Full::number).
    #[prost(uint32, tag = "2")]
    pub(crate) full: u32,
    /// As the body of [`Kind::Clock`](meridian_transport::Kind::Clock). Only members of the driver get the use of quotas.
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) notice: Bytes,
    /// Only for members of the driver.
    #[prost(message, optional, tag = "4")]
    pub(crate) label: Option<Label>,
    /// Only for members of the driver: leases that have ended since the last ping.
    #[prost(fixed64, repeated, tag = "5")]
    pub(crate) ended_leases: Vec<u64>,
}

/// What a node otherwise says when it connects to another.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Label {
    /// The name that the operator gave it. May be empty.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The release that it runs.
    #[prost(string, tag = "2")]
    pub release: String,
    /// The highest feature level that it knows.
    #[prost(uint32, tag = "3")]
    pub highest_level: u32,
}

/// A place in the news of one member of the driver. It is the question of [`Kind::News`](meridian_transport::Kind::News).
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Cursor {
    /// A random number for each member and each of its starts.
    #[prost(fixed64, tag = "1")]
    pub(crate) board: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) number: u64,
}

/// What has changed in the cluster since a cursor.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct News {
    /// Where they end.
    #[prost(message, required, tag = "1")]
    pub(crate) cursor: Cursor,
    /// Whether more are waiting.
    #[prost(bool, tag = "2")]
    pub(crate) has_more: bool,
    #[prost(message, repeated, tag = "3")]
    pub(crate) nodes: Vec<NodeNews>,
    /// Three numbers for each partition: its id, the node that leads it, and the term.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) leaders: Vec<u64>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) quotas: Vec<QuotaSum>,
    #[prost(fixed64, repeated, tag = "6")]
    pub(crate) ended_leases: Vec<u64>,
}

/// How a node is, as a member of the driver sees it.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct NodeNews {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    /// For how long it has been silent, if it is out of contact.
    #[prost(uint64, optional, tag = "2")]
    pub(crate) silent_ms: Option<u64>,
    /// See [`Full::number`](crate::limits::full::Full::number).
    #[prost(uint32, tag = "3")]
    pub(crate) full: u32,
    /// How far its wall clock is ahead of the median, in whole steps of ten seconds.
    #[prost(sint64, tag = "4")]
    pub(crate) clock_ms: i64,
    #[prost(message, optional, tag = "5")]
    pub(crate) condition: Option<Condition>,
    #[prost(message, optional, tag = "6")]
    pub(crate) label: Option<Label>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorded::is_unchanged;
    use meridian_transport::Kind;
    use prost::Message as _;

    #[test]
    fn beats_and_news_of_the_releases_are_unchanged() {
        is_unchanged(Kind::Beat, false, |body| Beat::decode(body).unwrap().encode_to_vec().into());
        is_unchanged(Kind::News, false, |body| Cursor::decode(body).unwrap().encode_to_vec().into());
        is_unchanged(Kind::News, true, |body| News::decode(body).unwrap().encode_to_vec().into());
    }
}
