//! The calls that openraft makes to reach another replica.

use crate::{
    network::{appends::Session, client::PeerClient, messages},
    storage::snapshots::{Content, Snapshot},
    types::{Types, Vote},
};
use futures_util::{Stream, StreamExt as _, stream};
use meridian_transport::Kind;
use openraft::{
    OptionalSend, RaftNetworkV2,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse},
};

impl RaftNetworkV2<Types> for PeerClient {
    type SnapshotData = Content;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        Session::new(self, stream::iter([request]).boxed()).next().await.expect("a request has an answer or an error")
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let requests = if self.heartbeat { input.boxed() } else { self.paced(input) };
        Box::pin(std::future::ready(Ok(Session::new(self, requests).boxed())))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_vote(Kind::RaftVote, &request).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        if self.network.is_election_young() {
            return Err(Unreachable::from_string("the last election may still be going on").into());
        }
        self.ask_vote(Kind::RaftPreVote, &request).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, snapshot) => Ok(SnapshotResponse::new(sent?)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Result<openraft::raft::TransferLeaderResponse<Types>, RPCError<Types>> {
        self.network.contact.begin_transfer(request.from_leader().leader_id.term);
        let body = messages::encode_transfer(self.address(), &request);
        self.ask(Kind::RaftTransfer, body).await?;
        Ok(Ok(()))
    }
}
