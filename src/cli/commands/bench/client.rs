//! The two kinds of clients that `meridian bench` measures: the client library, and plain gRPC calls as clients in
//! other languages make them.
//!
//! Invariant: a plain call is made once and ends at its deadline. Only the library repeats failed requests.

use crate::{options::Options, remote::Remote};
use meridian_base::error::Error;
use meridian_client::channel::{Channel, RECEIVED_BYTES_MAX};
use meridian_proto::{
    self as proto,
    v1::{self, kv_client::KvClient},
};
use std::time::Duration;
use tonic::{Request, Response};

/// A client of the benchmark.
#[derive(Clone, Debug)]
pub(crate) enum BenchClient {
    /// The client library, which finds the right node for each request.
    Library(Remote),
    /// Plain gRPC calls to one node, each with this deadline.
    Unary(Box<KvClient<Channel>>, Duration),
}

macro_rules! calls {
    ($($name:ident($request:ident) -> $reply:ident;)*) => {
        impl BenchClient {
            $(pub(crate) async fn $name(&self, request: v1::$request) -> Result<v1::$reply, Error> {
                match self {
                    Self::Library(remote) => remote.$name(request).await,
                    Self::Unary(node, deadline) => {
                        let mut request = Request::new(request);
                        request.set_timeout(*deadline);
                        let answer = KvClient::clone(node).$name(request).await;
                        answer.map(Response::into_inner).map_err(|status| proto::error_of(&status))
                    }
                }
            })*
        }
    };
}

calls! {
    get(GetRequest) -> GetReply;
    put(PutRequest) -> WriteReply;
    scan(ScanRequest) -> ScanReply;
}

impl BenchClient {
    /// Clients for plain calls, one for each endpoint.
    ///
    /// # Errors
    /// `UNREACHABLE` naming the endpoint that does not answer.
    pub(crate) async fn unary(options: &Options, remote: &Remote) -> Result<Vec<Self>, Error> {
        let options = Options { cluster_id: remote.client().cluster_id(), ..options.clone() };
        let connector = options.client().connector()?.reconnecting();
        let mut clients = Vec::new();
        for address in &options.endpoints {
            let node = KvClient::new(connector.connect(address).await?);
            let node = node.max_decoding_message_size(RECEIVED_BYTES_MAX);
            clients.push(Self::Unary(Box::new(node), options.deadline));
        }
        Ok(clients)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::error::ErrorKind;
    use meridian_client::channel::{ConnectLimit, Connector};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_plain_call_to_a_silent_node_ends_at_its_deadline() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = Connector::default().target(&silent.local_addr().unwrap().to_string()).unwrap();
        let node = KvClient::new(target.open(ConnectLimit::FIRST).await.unwrap());
        let client = BenchClient::Unary(Box::new(node), Duration::from_millis(50));
        let error = client.get(v1::GetRequest::default()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DeadlineExceeded, "{error}");
    }
}
