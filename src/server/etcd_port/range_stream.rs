//! `RangeStream`: reads a range in pages at one revision, so that no node holds all its keys. As in etcd, a compaction of that
//! revision ends the stream.

use super::calls::Admitted;
use futures_util::{Stream, stream};
use meridian_base::key::successor;
use meridian_etcd::{
    Fault, Method,
    pb::{
        self,
        range_request::{SortOrder, SortTarget},
    },
};
use prost::Message as _;
use std::sync::Arc;

/// Keys of the first page. Each later page has at most four times as many as the one before.
const FIRST_KEYS: i64 = 10;
/// A page should have about this size.
const PAGE_BYTES: i64 = 1 << 20;

struct Pages {
    call: Arc<Admitted>,
    /// The request for the next page.
    next: pb::RangeRequest,
    /// How many keys the client still wants.
    left: i64,
    /// The header and the count of the first page, which are those of the whole range.
    first: Option<(pb::ResponseHeader, i64)>,
}

pub(super) fn pages(
    call: Arc<Admitted>,
    asked: pb::RangeRequest,
) -> Result<impl Stream<Item = Result<pb::RangeStreamResponse, Fault>>, Fault> {
    let filters =
        asked.min_mod_revision | asked.max_mod_revision | asked.min_create_revision | asked.max_create_revision;
    let is_sorted = match asked.sort_order() {
        SortOrder::None => false,
        SortOrder::Ascend => asked.sort_target() != SortTarget::Key,
        SortOrder::Descend => true,
    };
    if filters != 0 || is_sorted {
        return Err(Fault::unimplemented("RangeStream neither sorts nor filters by revision, as in etcd; use Range"));
    }
    let left = if asked.limit > 0 { asked.limit } else { i64::MAX };
    // A page ends with its highest key, so a sort target without an order has no effect.
    let next = pb::RangeRequest { limit: left.min(FIRST_KEYS), sort_target: SortTarget::Key.into(), ..asked };
    let pages = Pages { call, next, left, first: None };
    Ok(stream::try_unfold(pages, |mut pages| async move {
        if pages.left == 0 {
            return Ok(None);
        }
        Ok(Some((pb::RangeStreamResponse { range_response: Some(pages.read().await?) }, pages)))
    }))
}

impl Pages {
    async fn read(&mut self) -> Result<pb::RangeResponse, Fault> {
        let page: pb::RangeResponse = self.call.ask(Method::Range, &self.next).await?;
        let (header, count) = *self.first.get_or_insert_with(|| (page.header.unwrap_or_default(), page.count));
        let keys = page.kvs.len() as i64;
        self.left -= keys;
        let Some(last) = page.kvs.last().filter(|_| page.more && self.left > 0) else {
            self.left = 0;
            return Ok(pb::RangeResponse { header: Some(header), count, ..page });
        };
        self.next.key = successor(&last.key);
        self.next.limit = (keys * PAGE_BYTES / page.encoded_len() as i64).clamp(1, 4 * keys).min(self.left);
        if self.next.revision <= 0 {
            self.next.revision = header.revision;
        }
        Ok(pb::RangeResponse { kvs: page.kvs, ..Default::default() })
    }
}
