//! Invokes a count, or a scan with an offset or a delimiter.
//!
//! The operation `query` begins with a [`Query`](crate::query::Query) as its value. It ends with
//! `{"answer": COUNT or [KEY, …], "states": …}`.

use super::{Client, PAGES_MAX, fail_read, text, wrong_reply};
use crate::{
    gateway::Gateway,
    history::{Event, Kind},
    operation::{Op, served, served_all, states_of},
    query::QueryAnswer,
};
use bytes::Bytes;
use meridian_base::error::Error;
use meridian_proto::{
    op::{self, Answer},
    v1,
};
use serde_json::json;
use tokio::time::Instant;

impl Client {
    pub(super) async fn query(&mut self, op: &Op, gateway: usize, deadline: Instant, event: &mut Event) {
        let request = op.request(&self.settings.keyspace, None, self.token(), Bytes::new());
        let (answer, reads) = match read_all(&*self.gateways[gateway], request, deadline).await {
            Ok(read) => read,
            Err(error) => return fail_read(event, &error),
        };

        event.kind = Kind::Ok;
        event.value = json!({"answer": answer, "states": states_of(&reads)});
        event.srv = served_all(reads.iter().map(|read| served(read, None)));

        if event.session.is_some() {
            reads.into_iter().for_each(|read| self.add_token(read.session_token));
        }
    }
}

/// Returns the count or the keys of all pages, and the replicas that have answered.
async fn read_all(
    gateway: &dyn Gateway,
    mut request: op::Request,
    deadline: Instant,
) -> Result<(QueryAnswer, Vec<v1::ReadInfo>), Error> {
    let mut keys = Vec::new();
    let mut reads = Vec::new();
    for _ in 0..PAGES_MAX {
        match (gateway.execute(request.clone(), deadline).await?, &mut request.op) {
            (Answer::Count(reply), _) => return Ok((QueryAnswer::Count(reply.count as usize), reply.reads)),
            (Answer::Scan(page), Some(op::Op::Scan(scan))) => {
                keys.extend(page.rows.iter().map(|row| text(&row.key)));
                reads.extend(page.reads);
                if page.next_page_token.is_empty() {
                    return Ok((QueryAnswer::Keys(keys), reads));
                }
                scan.page_token = page.next_page_token;
            }
            _ => break,
        }
    }
    Err(wrong_reply())
}
