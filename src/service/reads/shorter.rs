//! Makes reads ask another node for fewer bytes, while this node has little memory for the answers.

use meridian_client::query::PAGE_BYTES_MAX;
use meridian_node::SMALL_RESPONSE_BYTES;
use meridian_proto::{
    op::{self, Op},
    v1,
};

/// A batch read of the same rows that only tells the sizes of large ones.
pub(crate) fn small_batch_for(op: &Op) -> Option<v1::BatchGetRequest> {
    let mut batch = match op {
        Op::BatchGet(batch) => batch.clone(),
        Op::Get(v1::GetRequest { keyspace, key, options }) if !op.reserves() => v1::BatchGetRequest {
            keyspace: keyspace.clone(),
            keys: vec![key.clone()],
            options: options.clone(),
            ..Default::default()
        },
        _ => return None,
    };

    batch.partial = true;
    if !(1..SMALL_RESPONSE_BYTES).contains(&batch.answer_bytes_max) {
        batch.answer_bytes_max = SMALL_RESPONSE_BYTES;
    }
    Some(batch)
}

/// Makes a scan or a watch ask for at most this many bytes. Returns the bytes to reserve for the page of a scan.
pub(crate) fn shorten_page(request: &mut op::Request, bytes_max: u64) -> u64 {
    let is_scan = matches!(request.op, Some(Op::Scan(_)));
    let Some(Op::Scan(v1::ScanRequest { page_bytes, .. }) | Op::Watch(op::Watch { page_bytes, .. })) = &mut request.op
    else {
        return 0;
    };

    let asked = if *page_bytes == 0 { PAGE_BYTES_MAX as u64 } else { u64::from(*page_bytes) };
    if asked > bytes_max {
        *page_bytes = bytes_max as u32;
    }

    // The shortest pages reserve nothing, so scans that wait for a lost node never use up the budget.
    let bytes = asked.min(bytes_max).min(PAGE_BYTES_MAX as u64);
    if is_scan && bytes > SMALL_RESPONSE_BYTES { bytes } else { 0 }
}
