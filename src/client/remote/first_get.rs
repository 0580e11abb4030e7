//! The first attempt at a get, as one small future.
//!
//! Nearly every get is answered by the first node that is asked. On the general way, it would pass seven nested futures,
//! whose state is allocated, moved and polled for each get. Here the node is chosen and the request is written before
//! anything waits. All else goes on in the router, which learns of this attempt.

use super::{RemoteCaller, node_calls::refusal_of_token};
use crate::{
    consistency::{self, ReadLevel},
    router::{Awaited, Caller as _, FirstAttempt, Outgoing, Router, mismatched, reminder::until_reminded},
};
use bytes::Bytes;
use meridian_base::error::Error;
use meridian_proto::{
    op::{Answer, Op},
    plain, v1,
};
use std::{pin::pin, sync::Arc};
use tokio::time::Instant;

/// A get, with the options that its caller has given.
pub(crate) struct Asked<'a> {
    pub(crate) keyspace: &'a str,
    pub(crate) key: &'a Bytes,
    pub(crate) options: &'a v1::ReadOptions,
    pub(crate) began: Instant,
    pub(crate) deadline: Instant,
}

impl Asked<'_> {
    fn to_op(&self) -> Op {
        let (keyspace, key, options) = (self.keyspace.to_owned(), self.key.clone(), Some(self.options.clone()));
        Op::Get(v1::GetRequest { keyspace, key, options })
    }
}

impl Router<Arc<RemoteCaller>> {
    /// Reads one row.
    pub(crate) async fn get_row(&self, asked: Asked<'_>) -> Result<v1::GetReply, Error> {
        let chosen = self.first_request(&asked);
        let pipeline =
            chosen.as_ref().and_then(|(first, _)| self.caller().nodes.connected(self.routing(), first.to.node));
        let (Some((first, body)), Some(pipeline)) = (chosen, pipeline) else {
            return Box::pin(self.get_by_router(&asked)).await;
        };
        let mut sent = pin!(pipeline.exchange(body, asked.deadline));
        let answer = until_reminded(sent.as_mut(), asked.began).await;
        if let Some(Ok(part)) = &answer
            && let Some((_, mut reply)) = plain::read_got(part)
            && (reply.found || !consistency::confirms_absent(Some(asked.options)))
            && self.accept_first_get(&first, &mut reply)
        {
            self.caller().nodes.see_got(&reply);
            return Ok(reply);
        }
        let awaited = Box::pin(async {
            let answer = match answer {
                Some(answer) => answer,
                None => sent.await,
            };
            let answer = answer.and_then(|part| pipeline.read_reply(part));
            self.caller().nodes.see(&answer);
            if refusal_of_token(&answer).is_none() {
                return answer;
            }
            // The general way tries a new token.
            let route = Some(v1::Route { partition: first.to.partition.0, tokens: None });
            Box::pin(self.caller().send(first.to.node, Outgoing { route, op: &asked.to_op() }, asked.deadline)).await
        });
        Box::pin(self.go_on(&asked, first, awaited)).await
    }

    /// Chooses the node, and writes the request. `None`: the get is not plain, or the map does not know its row.
    fn first_request(&self, asked: &Asked<'_>) -> Option<(FirstAttempt, Vec<u8>)> {
        let level = ReadLevel::of(Some(asked.options)).ok().filter(|level| !matches!(level, ReadLevel::Session(_)))?;
        let first = self.first_get(asked.keyspace, asked.key, level.serve(), asked.began..asked.deadline)?;
        let route = v1::Route { partition: first.to.partition.0, tokens: None };
        Some((first, plain::get_body(&route, asked.keyspace, asked.key, Some(asked.options))?))
    }

    async fn get_by_router(&self, asked: &Asked<'_>) -> Result<v1::GetReply, Error> {
        match self.execute_op(&mut asked.to_op(), asked.deadline).await? {
            Answer::Get(reply) => Ok(reply),
            _ => Err(mismatched()),
        }
    }

    /// Goes on after a first answer that is slow, not plain, or not final.
    async fn go_on(&self, asked: &Asked<'_>, first: FirstAttempt, answer: Awaited<'_>) -> Result<v1::GetReply, Error> {
        self.get_after(&mut asked.to_op(), (first, answer), asked.deadline).await
    }
}
