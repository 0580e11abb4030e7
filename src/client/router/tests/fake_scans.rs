//! How a partition of the fake cluster answers a scan.

use super::fake_cluster::{ClusterState, FakePartition};
use bytes::Bytes;
use meridian_base::{error::Error, key::Tokens};
use meridian_proto::{rows, v1};

/// A key up to and with its first delimiter after the prefix, or all of it.
pub(super) fn name_of(key: &Bytes, scan: &v1::ScanRequest) -> Bytes {
    let start = scan.prefix.len();
    let end = (start..key.len()).find(|end| !scan.delimiter.is_empty() && key[start..*end].ends_with(&scan.delimiter));
    key.slice(..end.unwrap_or(key.len()))
}

impl ClusterState {
    /// An answer may end inside of a group or an offset.
    pub(in crate::router) fn scan(
        &self,
        part: &FakePartition,
        tokens: Tokens,
        scan: &v1::ScanRequest,
        mut read: v1::ReadInfo,
    ) -> Result<v1::ScanReply, Error> {
        assert!(scan.page_rows >= 1 && scan.page_token.is_empty());
        assert!(scan.prefix.is_empty() || !scan.delimiter.is_empty());
        let reverse = scan.order() == v1::Order::Descending;
        let limit = self.rows_max.min(scan.page_rows as usize + scan.offset as usize);
        let (mut rows, covered) = self.look(part, tokens, scan.range.as_ref(), reverse, limit)?;
        let skipped = rows.drain(..rows.len().min(scan.offset as usize)).count() as u64;
        rows.dedup_by_key(|row| name_of(&row.key, scan));
        read.scan = Some(v1::ScanCost { rows: rows.len() as u64, ..Default::default() });

        let covered = Some(covered);
        let check = v1::RangeCheck { part: covered.clone(), rows: rows.len() as u64, ..Default::default() };
        let checks = Vec::from_iter(scan.with_checks.then_some(check));
        let packed_rows = rows::pack(&rows);
        Ok(v1::ScanReply { reads: vec![read], covered, skipped, packed_rows, checks, ..Default::default() })
    }
}
