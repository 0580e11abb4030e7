//! Invokes a count, or a scan with an offset or a delimiter.
//!
//! The operation `query` begins with a [`Query`](crate::query::Query) as its value. It ends with
//! `{"answer": COUNT or [KEY, …], "states": …, "moment": …}`.

use super::{Client, PAGES_MAX, fail_read, text, wrong_reply};
use crate::{
    gateway::Gateway,
    history::{Event, Kind},
    operation::{Op, moment_of, served, served_all, states_of},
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
        let Answered { answer, reads, pages } = match read_all(&*self.gateways[gateway], request, deadline).await {
            Ok(read) => read,
            Err(error) => return fail_read(event, &error),
        };

        event.kind = Kind::Ok;
        let moment = moment_of(&reads, pages, self.settings.has_old_nodes);
        event.value = json!({"answer": answer, "states": states_of(&reads), "moment": moment});
        event.srv = served_all(reads.iter().map(|read| served(read, None)));

        if event.session.is_some() {
            reads.into_iter().for_each(|read| self.add_token(read.session_token));
        }
    }
}

struct Answered {
    /// The count, or the keys of all pages.
    answer: QueryAnswer,
    reads: Vec<v1::ReadInfo>,
    pages: usize,
}

async fn read_all(gateway: &dyn Gateway, mut request: op::Request, deadline: Instant) -> Result<Answered, Error> {
    let mut keys = Vec::new();
    let mut reads = Vec::new();
    for pages in 1..=PAGES_MAX {
        match (gateway.execute(request.clone(), deadline).await?, &mut request.op) {
            (Answer::Count(reply), _) => {
                return Ok(Answered { answer: QueryAnswer::Count(reply.count as usize), reads: reply.reads, pages });
            }
            (Answer::Scan(page), Some(op::Op::Scan(scan))) => {
                keys.extend(page.rows.iter().map(|row| text(&row.key)));
                reads.extend(page.reads);
                if page.next_page_token.is_empty() {
                    return Ok(Answered { answer: QueryAnswer::Keys(keys), reads, pages });
                }
                scan.page_token = page.next_page_token;
            }
            _ => break,
        }
    }
    Err(wrong_reply())
}
