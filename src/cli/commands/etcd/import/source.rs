//! Calls to the etcd that is copied. They only read, so each is repeated after a failure: at the next endpoint, with a new login.
//!
//! Invariant: all answers come from the cluster that gave the first one, and its revision never goes back.

use super::connect::{Address, SourceArgs};
use crate::{failure::Failure, output::print_message};
use anyhow::anyhow;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use meridian_etcd::{Fault, pb};
use prost::Message;
use std::{cell::Cell, error::Error as _, rc::Rc, time::Duration};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep, timeout},
};
use tonic::{
    Code, Request, Status, Streaming, client::Grpc, codegen::http::uri::PathAndQuery, metadata::AsciiMetadataValue,
    transport::Channel,
};
use tonic_prost::ProstCodec;

/// Most bytes of an answer. The list of a million leases fits.
const ANSWER_BYTES_MAX: usize = 32 << 20;
/// Longest time of one call. Pings find a dead endpoint sooner.
const CALL_MAX: Duration = Duration::from_secs(120);
/// The pause before a call is repeated doubles from the first to the second of these.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// As `key` the first of all keys, and as `range_end` no end.
pub(super) const UNBOUNDED: Bytes = Bytes::from_static(b"\0");

/// The etcd that is copied.
pub(super) struct Source {
    addresses: Vec<Address>,
    login: Option<pb::AuthenticateRequest>,
    patience: Duration,
    /// `None` after a failure. The lock lets one of several failed calls make the next session.
    session: Mutex<Option<Rc<Session>>>,
    /// The index of the endpoint that is tried next.
    next: Cell<usize>,
    cluster_id: Cell<Option<u64>>,
    /// The highest revision that [`Self::revision`] has returned.
    revision: Cell<i64>,
}

/// A connection with its login.
struct Session {
    url: String,
    channel: Channel,
    token: Option<AsciiMetadataValue>,
}

impl Source {
    /// Connects. Each endpoint gets one attempt, so that a typing error shows at once.
    pub(super) async fn connect(args: &SourceArgs, patience: Duration) -> Result<Self, Failure> {
        let source = Self {
            addresses: args.addresses()?,
            login: args.login()?,
            patience,
            session: Mutex::default(),
            next: Cell::default(),
            cluster_id: Cell::default(),
            revision: Cell::default(),
        };
        let mut causes = Vec::new();
        for address in &source.addresses {
            let first = async { source.session().await?.call::<_, pb::RangeResponse>("KV/Range", &one_key()).await };
            match first.await {
                Ok(answer) => return source.check_cluster(answer.header).map(|()| source),
                Err(status) if may_pass(&status) => causes.push(format!("\n  {}: {}", address.url, text_of(&status))),
                Err(status) => return Err(refused("reading its keys", &status)),
            }
            source.session.lock().await.take();
        }
        Err(anyhow!("cannot read the etcd; check the URLs and the certificates:{}", causes.concat()).into())
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id.get().unwrap_or_default()
    }

    /// The URL of the first endpoint.
    pub(super) fn url(&self) -> &str {
        &self.addresses[0].url
    }

    /// The current revision, by a linearizable read.
    pub(super) async fn revision(&self) -> Result<i64, Failure> {
        let before = self.revision.get();
        let answer = self.range(&one_key()).await?.map_err(|status| refused("reading its keys", &status))?;
        let now = answer.header.unwrap_or_default().revision;
        if now < before {
            return Err(went_back(&format!("its revision was {before}, and is {now}")));
        }
        self.revision.set(now.max(self.revision.get()));
        Ok(now)
    }

    pub(super) async fn range(&self, range: &pb::RangeRequest) -> Result<Result<pb::RangeResponse, Status>, Failure> {
        let answer = self.call::<_, pb::RangeResponse>("KV/Range", range).await?;
        self.check_cluster(answer.as_ref().ok().and_then(|answer| answer.header))?;
        Ok(answer)
    }

    /// Watches all keys from a revision on.
    pub(super) async fn watch(&self, watch: &pb::WatchCreateRequest) -> Result<Streaming<pb::WatchResponse>, Failure> {
        let opened = self.insist(async |session| session.watch(watch).await).await?;
        opened.map_err(|status| refused("a watch", &status))
    }

    /// Calls a method such as `KV/Range`. The inner error is a refusal, which a repetition would not change.
    pub(super) async fn call<Q, A>(&self, method: &str, request: &Q) -> Result<Result<A, Status>, Failure>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        self.insist(async |session| session.call(method, request).await).await
    }

    /// Sends a transaction that may exceed a limit. gRPC and proxies refuse it with codes after which other calls are repeated.
    pub(super) async fn try_limit(&self, txn: &pb::TxnRequest) -> Result<Result<(), Status>, Failure> {
        let attempt = async |session: &Session| match session.call::<_, pb::TxnResponse>("KV/Txn", txn).await {
            Err(status) if matches!(status.code(), Code::ResourceExhausted | Code::Internal | Code::Unknown) => {
                Ok(Err(status))
            }
            answer => answer.map(|_| Ok(())),
        };
        Ok(self.insist(attempt).await?.flatten())
    }

    /// Checks that an answer comes from the same cluster as all others.
    pub(super) fn check_cluster(&self, header: Option<pb::ResponseHeader>) -> Result<(), Failure> {
        let Some(pb::ResponseHeader { cluster_id: now, .. }) = header else { return Ok(()) };
        let first = self.cluster_id.get().unwrap_or(now);
        self.cluster_id.set(Some(first));
        if now == first {
            return Ok(());
        }
        Err(anyhow!("another etcd answers now: its cluster id is {now:x}, and the import began with {first:x}").into())
    }

    async fn insist<A>(
        &self,
        attempt: impl AsyncFn(&Session) -> Result<A, Status>,
    ) -> Result<Result<A, Status>, Failure> {
        let mut pause = Duration::ZERO;
        let mut failed_at = None;
        loop {
            let status = match self.session().await {
                Ok(session) => match attempt(&session).await {
                    Err(status) if may_pass(&status) => {
                        self.session.lock().await.take_if(|current| Rc::ptr_eq(current, &session));
                        Status::unavailable(format!("{}: {}", session.url, text_of(&status)))
                    }
                    answer => return Ok(answer),
                },
                Err(status) if may_pass(&status) => status,
                Err(status) => return Err(refused("the login", &status)),
            };
            if failed_at.get_or_insert_with(Instant::now).elapsed() > self.patience {
                return Err(anyhow!("the etcd has not answered within --patience: {}", text_of(&status)).into());
            }
            let longer = (pause * 2).clamp(PAUSES.0, PAUSES.1);
            // An expired token or a short election is not worth a message.
            if longer == PAUSES.1 && pause < longer {
                print_message(&format!("warning: the etcd does not answer; retrying: {}", text_of(&status)));
            }
            pause = longer;
            sleep(pause).await;
        }
    }

    /// The current session, or a new one at the next endpoint.
    async fn session(&self) -> Result<Rc<Session>, Status> {
        let mut current = self.session.lock().await;
        if let Some(session) = &*current {
            return Ok(Rc::clone(session));
        }
        let address = &self.addresses[self.next.replace((self.next.get() + 1) % self.addresses.len())];
        let channel = address.connect().await.map_err(|error| Status::unavailable(error.root_cause().to_string()))?;
        let mut session = Session { url: address.url.clone(), channel, token: None };
        if let Some(login) = &self.login {
            match session.call::<_, pb::AuthenticateResponse>("Auth/Authenticate", login).await {
                Ok(answer) => session.token = answer.token.parse().ok(),
                Err(status) if is(&status, &Fault::AUTH_NOT_ENABLED) => {}
                Err(status) => return Err(status),
            }
        }
        Ok(Rc::clone(current.insert(Rc::new(session))))
    }
}

impl Session {
    async fn call<Q, A>(&self, method: &str, request: &Q) -> Result<A, Status>
    where
        Q: Message + Clone + 'static,
        A: Message + Default + 'static,
    {
        let call = async {
            let request = self.request(request.clone());
            self.client().await?.unary(request, path_of(method), ProstCodec::default()).await
        };
        Ok(timeout(CALL_MAX, call).await.map_err(|_| Status::deadline_exceeded("timeout"))??.into_inner())
    }

    async fn watch(&self, watch: &pb::WatchCreateRequest) -> Result<Streaming<pb::WatchResponse>, Status> {
        let create = pb::watch_request::RequestUnion::CreateRequest(watch.clone());
        let requests = stream::iter([pb::WatchRequest { request_union: Some(create) }]).chain(stream::pending());
        let call = async {
            let request = self.request(requests);
            self.client().await?.streaming(request, path_of("Watch/Watch"), ProstCodec::default()).await
        };
        Ok(timeout(CALL_MAX, call).await.map_err(|_| Status::deadline_exceeded("timeout"))??.into_inner())
    }

    async fn client(&self) -> Result<Grpc<Channel>, Status> {
        let mut client = Grpc::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        Ok(client)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        // A member without a leader then fails at once, and ends its watches.
        request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

fn path_of(method: &str) -> PathAndQuery {
    PathAndQuery::try_from(format!("/etcdserverpb.{method}")).expect("names of methods are plain words")
}

/// The cheapest read that tells the revision.
fn one_key() -> pb::RangeRequest {
    pb::RangeRequest { key: UNBOUNDED, count_only: true, ..Default::default() }
}

/// Whether etcd has answered with this error. Several of its errors share a code, so its own clients compare the texts, too.
pub(super) fn is(status: &Status, fault: &Fault) -> bool {
    status.message() == fault.message
}

/// Whether another endpoint, a new login or some time may help.
fn may_pass(status: &Status) -> bool {
    use Code::{Cancelled, DeadlineExceeded, Internal, ResourceExhausted, Unauthenticated, Unavailable, Unknown};
    // A JWT is refused in this way after each change of a user or a role.
    status.message() == "etcdserver: revision of auth store is old"
        || matches!(
            status.code(),
            Cancelled | DeadlineExceeded | Internal | ResourceExhausted | Unauthenticated | Unavailable | Unknown
        )
}

/// The message of an error, or its innermost cause if it comes from the connection.
fn text_of(status: &Status) -> String {
    let causes = std::iter::successors(status.source(), |cause| (*cause).source());
    causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// The failure after etcd has refused something.
pub(super) fn refused(what: &str, status: &Status) -> Failure {
    let advice = match () {
        () if is(status, &Fault::USER_EMPTY) => "; log in with --source-user, or with --source-cert",
        () if is(status, &Fault::DENIED) => "; the import needs a user who may read all keys",
        () => "",
    };
    anyhow!("the etcd refuses {what}: {}{advice}", text_of(status)).into()
}

/// The failure after the source has shown a history other than the one that was copied.
pub(super) fn went_back(evidence: &str) -> Failure {
    anyhow!(
        "the revision of the source has gone back: {evidence}. It was restored from a snapshot, or it is another etcd with \
         the same cluster id. To copy it anyway, remove the store with `meridian keyspace drop` and import it again"
    )
    .into()
}
