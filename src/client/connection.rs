//! The client, and the settings for its connection.

use super::{
    Admin, Error, IntoBytes, Keyspace, Session,
    channel::Connector,
    keys::{IntegerKeys, RawKeys},
    remote::RemoteCaller,
    router::{Caller as _, Router, Steps},
    user_token::{TokenCallback, TokenSource},
};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join};
use meridian_base::{
    error::{self, ErrorKind, Outcome},
    key::KeyKind,
};
use meridian_env as env;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use meridian_tls::{self as tls, Certificates};
use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};

/// The deadline of operations that do not set one, unless [`Builder::deadline`] changes it.
pub const DEADLINE_DEFAULT: Duration = Duration::from_secs(5);
/// See [`Client::shortest_limit`].
const LIMIT_MIN: Duration = Duration::from_secs(1);
/// Round trips of a call that must first connect, open a session, read and write.
const ROUND_TRIPS_OF_FIRST_CALL: u32 = 8;
/// Longest wait of [`Client::close`].
const CLOSE_MAX: Duration = Duration::from_millis(500);

/// A connection to a cluster.
///
/// A client learns all nodes and partitions of the cluster, sends each request to a node that can serve it, and repeats
/// requests that failed because a node was lost. It is cheap to clone, and all clones share the same connections: make
/// one client for each process, not one for each task. It must be used inside a Tokio runtime.
///
/// Its connections and background work end when its last clone is dropped. Keyspaces, leases, locks and watches have clones.
/// A program that has written should end with [`Self::close`].
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
}

struct Shared {
    router: Router<Arc<RemoteCaller>>,
    /// Keeps the map up to date.
    following_map: JoinHandle<()>,
    deadline: Duration,
    /// Whether a lease was granted, so that the cluster has the keyspace of leases.
    has_granted: AtomicBool,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.following_map.abort();
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("deadline", &self.shared.deadline).finish_non_exhaustive()
    }
}

/// Settings for a [`Client`]. [`Client::builder`] makes them.
///
/// ```no_run
/// # async fn example() -> Result<(), meridian::client::Error> {
/// use meridian::client::Client;
/// use std::time::Duration;
///
/// let client = Client::builder(["n1:7170", "n2:7170", "n3:7170"])
///     .deadline(Duration::from_secs(2))
///     .connect_deadline(Duration::from_secs(30))
///     .connect()
///     .await?;
/// # drop(client);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing happens before connect()"]
pub struct Builder {
    addresses: Vec<String>,
    deadline: Duration,
    connect_deadline: Duration,
    refused_deadline: Option<Duration>,
    tls: tls::Paths,
    ca_pem: Option<Bytes>,
    tls_name: String,
    token: Option<TokenSource>,
    cluster_id: Option<String>,
}

impl Builder {
    /// Sets the deadline of operations that do not set one; 5 s by default. Each page of a scan has this time.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets how long [`Self::connect`] waits for a first node to answer; 5 s by default.
    pub fn connect_deadline(mut self, deadline: Duration) -> Self {
        self.connect_deadline = deadline;
        self
    }

    /// Sets how long [`Self::connect`] goes on while every address refuses connections. That happens when no node runs
    /// there, or when the nodes are just starting.
    ///
    /// By default it goes on until the [`connect_deadline`](Self::connect_deadline), so that a program can start
    /// together with its cluster.
    pub fn refused_deadline(mut self, deadline: Duration) -> Self {
        self.refused_deadline = Some(deadline);
        self
    }

    /// Encrypts all connections. The file has the certificate of the CA that issued the node certificates, in PEM form:
    /// `ca.crt` in the folder of any node. Without this and [`tls_dir`](Self::tls_dir), connections are encrypted only if
    /// the [`token`](Self::token) names the CA.
    ///
    /// The file is read again when it changes, so that a program can run for longer than a CA is valid.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), meridian::client::Error> {
    /// # use meridian::client::Client;
    /// let client = Client::builder(["n1:7170", "n2:7170"]).ca_file("ca.crt").connect().await?;
    /// # drop(client);
    /// # Ok(())
    /// # }
    /// ```
    pub fn ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.tls.ca_file = Some(file.into());
        self.ca_pem = None;
        self
    }

    /// As [`ca_file`](Self::ca_file), with the content of that file.
    pub fn ca_pem(mut self, pem: impl IntoBytes) -> Self {
        self.ca_pem = Some(pem.into_bytes());
        self.tls.ca_file = None;
        self
    }

    /// Encrypts all connections, and shows the nodes a node certificate. Only administrators need that: whoever has a
    /// node certificate may do everything in the cluster. The folder has the files `tls.crt`, `tls.key` and `ca.crt`.
    pub fn tls_dir(mut self, folder: impl Into<PathBuf>) -> Self {
        self.tls.folder = Some(folder.into());
        self
    }

    /// Sets the name that all node certificates have, if it is not `node.meridian`. It is the setting `tls.name` of the
    /// nodes.
    pub fn tls_name(mut self, name: impl Into<String>) -> Self {
        self.tls_name = name.into();
        self
    }

    /// Proves who this program is, with a token that `meridian user add` has printed. A cluster decides by the user what
    /// the program may do.
    ///
    /// Tokens of encrypted clusters also name the CA of the nodes, by the hash of its public key. With such a token,
    /// connections are encrypted, and the nodes must have certificates of this CA:
    ///
    /// ```no_run
    /// # async fn example(token: String) -> Result<(), meridian::client::Error> {
    /// # use meridian::client::Client;
    /// let client = Client::builder(["n1:7170", "n2:7170"]).token(token).connect().await?;
    /// # drop(client);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If the cluster gets another CA later, set [`ca_file`](Self::ca_file), which takes precedence, or use a new token.
    /// On plain connections, a token is only sent to this machine.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(TokenSource::Text(token.into()));
        self
    }

    /// As [`token`](Self::token), with the token from a file. The file is read again for each new connection, and when the
    /// cluster refuses the token. So you can replace the file and then revoke the old token: no call, watch or lease ends.
    pub fn token_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.token = Some(TokenSource::File(file.into()));
        self
    }

    /// As [`token`](Self::token), with the token from a function, which can ask a store of secrets. The client calls it when
    /// it connects, and again when the cluster refuses the token. Each call has 10 s, and calls never overlap.
    ///
    /// ```no_run
    /// # async fn read_secret(name: &str) -> std::io::Result<String> { Ok(String::new()) }
    /// # async fn example() -> Result<(), meridian::client::Error> {
    /// # use meridian::client::Client;
    /// let client = Client::builder(["n1:7170"]).token_callback(|| read_secret("meridian")).connect().await?;
    /// # drop(client);
    /// # Ok(())
    /// # }
    /// ```
    pub fn token_callback<F, E>(mut self, callback: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: fmt::Display,
    {
        self.token = Some(TokenSource::Callback(TokenCallback::new(callback)));
        self
    }

    /// Accepts only the cluster with this id, which `meridian cluster status -o json` shows. Without this, the client stays
    /// with the first cluster that answers.
    ///
    /// A node of another cluster gets no request, and counts as unreachable. If no other node answers, the error is
    /// `CLUSTER_MISMATCH`.
    pub fn cluster_id(mut self, id: impl Into<String>) -> Self {
        self.cluster_id = Some(id.into());
        self
    }

    /// The same settings for other nodes.
    #[doc(hidden)]
    pub fn with_addresses(self, addresses: Vec<String>) -> Self {
        Self { addresses, ..self }
    }

    /// How to connect to nodes with these settings.
    #[doc(hidden)]
    pub fn connector(&self) -> Result<Connector, Error> {
        let tls::Paths { folder, ca_file } = &self.tls;
        let certificates = match &self.ca_pem {
            Some(pem) => Certificates::of_client_with_ca(folder.clone(), pem.to_vec(), &self.tls_name).map(Some),
            None if folder.is_none() && ca_file.is_none() => Ok(None),
            None => Certificates::of_client(self.tls.clone(), &self.tls_name).map(Some),
        };
        let certificates = certificates.map_err(|error| error::Error::field("tls", error))?;
        let connector = Connector::new(certificates, self.token.clone(), self.tls_name.clone());
        connector.credentials()?;
        if let Some(id) = &self.cluster_id {
            connector.bind_to_cluster(id.trim())?;
        }
        Ok(connector)
    }

    /// Connects: waits until one of the nodes has answered.
    ///
    /// This also succeeds if the cluster was not formed yet, so that [`Admin::init`] can form it. It succeeds, too, if
    /// the cluster still needs `meridian cluster upgrade`: until then, only the calls of [`Admin`] work, and all others fail
    /// with `VERSION_MISMATCH`.
    ///
    /// # Errors
    /// `INVALID_FIELD` if there is no address or a malformed one, or if a file or the token cannot be used. `UNREACHABLE`
    /// if no node answered in time; the message has the cause at each address. `UNAUTHENTICATED` if the cluster needs
    /// another token.
    pub async fn connect(self) -> Result<Client, Error> {
        self.connect_boxed().await
    }

    /// Boxed, so that the task that follows the map is compiled here, and not in each program.
    #[inline(never)]
    fn connect_boxed(self) -> BoxFuture<'static, Result<Client, Error>> {
        Box::pin(self.start())
    }

    async fn start(self) -> Result<Client, Error> {
        let connect_deadline = self.connect_deadline;
        let refused_max = self.refused_deadline.unwrap_or(connect_deadline);
        let client = self.dial().await?;
        client.wait_contact(Instant::now() + connect_deadline, refused_max).await?;
        Ok(client)
    }

    /// Begins to connect, without waiting for a node. Several callers can then [wait](Client::wait_contact), each for its own
    /// time.
    #[doc(hidden)]
    pub async fn dial(self) -> Result<Client, Error> {
        if self.addresses.is_empty() {
            return Err(error::Error::field("addresses", "give the address of at least one node").into());
        }
        if let Some(token) = &self.token {
            token.read_again().await?;
        }
        let connector = self.connector()?;
        for address in &self.addresses {
            connector.target(address)?;
        }
        let remote = RemoteCaller::new(self.addresses, connector);
        let shared = Shared {
            following_map: env::spawn(Arc::clone(&remote).follow_map()),
            router: Router::new(Arc::clone(&remote)),
            deadline: self.deadline,
            has_granted: AtomicBool::new(false),
        };
        Ok(Client { shared: Arc::new(shared) })
    }
}

impl Client {
    /// Waits until a node has answered after [`Builder::dial`]. Gives up at `deadline`, or when every address has refused for
    /// `refused_max`.
    #[doc(hidden)]
    pub async fn wait_contact(&self, deadline: Instant, refused_max: Duration) -> Result<(), Error> {
        Ok(self.remote().wait_contact(deadline, refused_max).await?)
    }

    /// Calls `warn` with the names of the nodes that have not confirmed an administrative change, instead of logging them.
    /// Only the first call has an effect.
    #[doc(hidden)]
    pub fn on_nodes_behind(&self, warn: fn(&str)) {
        self.remote().on_nodes_behind.get_or_init(|| warn);
    }

    /// Connects to the cluster to which these nodes belong. An address is `host:port`. One that answers is enough,
    /// since the client learns the others; give several in case a node is down.
    ///
    /// # Errors
    /// As [`Builder::connect`].
    pub async fn connect<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Result<Self, Error> {
        Self::builder(addresses).connect().await
    }

    /// As [`Self::connect`], with other settings than the defaults.
    pub fn builder<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Builder {
        let addresses = addresses.into_iter().map(Into::into).collect();
        Builder {
            addresses,
            deadline: DEADLINE_DEFAULT,
            connect_deadline: DEADLINE_DEFAULT,
            refused_deadline: None,
            tls: tls::Paths::default(),
            ca_pem: None,
            tls_name: tls::NODE_NAME.to_owned(),
            token: None,
            cluster_id: None,
        }
    }

    /// Finishes the work in the background that the end of the program would stop, and drops this clone. Other clones go on working.
    ///
    /// That work releases the locks, leases and scans that were dropped. It also tells the cluster that the writes so far will not
    /// be repeated: otherwise the answers to the latest ones take memory for another hour. It waits for half a second at most.
    pub async fn close(self) {
        let _late = timeout(CLOSE_MAX, self.clean_up()).await;
    }

    /// Boxed, so that the router is compiled here. The deadline lets a busy node apply what arrives after the client has ended.
    #[inline(never)]
    fn clean_up(&self) -> BoxFuture<'_, ()> {
        let acknowledged = self.router().acknowledge_answers(Instant::now() + DEADLINE_DEFAULT);
        Box::pin(async {
            join(acknowledged, self.router().clean_ups().until_none()).await;
        })
    }

    /// Opens a keyspace whose keys are bytes or text. Every cluster has one, named `default`.
    ///
    /// This only makes a handle: it sends nothing and does not create the keyspace. [`Admin::create_keyspace`] creates
    /// one.
    #[must_use]
    pub fn keyspace(&self, name: impl Into<String>) -> Keyspace<RawKeys> {
        Keyspace::new(self.clone(), name.into())
    }

    /// Opens a keyspace whose keys are integers from 0 up to its `max`, which is excluded. As [`Self::keyspace`], it
    /// only makes a handle.
    #[must_use]
    pub fn integer_keyspace(&self, name: impl Into<String>) -> Keyspace<IntegerKeys> {
        Keyspace::new(self.clone(), name.into())
    }

    /// Whether the keys of a keyspace are integers, so that [`Self::integer_keyspace`] opens it. `None`: this client does
    /// not know the keyspace yet.
    #[must_use]
    pub fn has_integer_keys(&self, keyspace: &str) -> Option<bool> {
        let map = self.shared.router.routing().look();
        map.keyspace_by_name(keyspace).map(|keyspace| matches!(keyspace.kind, KeyKind::Integer { .. }))
    }

    /// The id of the cluster. `None`: it was not given, and the cluster is not formed yet.
    #[must_use]
    pub fn cluster_id(&self) -> Option<String> {
        self.remote().cluster_id().map(str::to_owned)
    }

    /// Checks that a keyspace, a lease or a lock (`what`) of the client `owner` belongs to the cluster of this client. A
    /// cluster that has no id yet counts as the same.
    ///
    /// # Errors
    /// `CLUSTER_MISMATCH`, with the outcome `NotApplied`.
    #[doc(hidden)]
    pub fn check_same_cluster(&self, what: &str, owner: &Self) -> Result<(), Error> {
        match (self.remote().cluster_id(), owner.remote().cluster_id()) {
            (Some(ours), Some(theirs)) if ours != theirs => {
                let message = format!("the {what} belongs to cluster {theirs}, not to {ours}");
                Err(error::Error::new(ErrorKind::ClusterMismatch, message).outcome(Outcome::NotApplied).into())
            }
            _ => Ok(()),
        }
    }

    /// Begins a session, so that reads see earlier writes. See [`Session`].
    #[must_use]
    pub fn session(&self) -> Session {
        Session::default()
    }

    /// Commands that manage the cluster.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin::new(self.clone())
    }

    /// Executes an operation of the gRPC API, for programs that build its messages themselves.
    ///
    /// # Errors
    /// Any [`ErrorKind`](super::ErrorKind).
    pub async fn execute(&self, op: v1::request::Op, deadline: Duration) -> Result<v1::reply::Result, Error> {
        Ok(self.run(op.into(), deadline).await?.into_api()?)
    }

    /// The same for any operation. Boxed, so that the router is compiled here, and not in each program.
    #[doc(hidden)]
    #[inline(never)]
    pub fn run(&self, mut op: Op, deadline: Duration) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move { self.execute_op(&mut op, deadline).await })
    }

    /// As [`Self::run`], with the deadline and the errors of the router.
    #[doc(hidden)]
    #[inline(never)]
    pub fn route<'f>(&'f self, op: &'f mut Op, deadline: Instant) -> BoxFuture<'f, Result<Answer, error::Error>> {
        Box::pin(self.router().execute_op(op, deadline))
    }

    /// The same for an operation on many partitions, each with its own deadline.
    #[doc(hidden)]
    #[inline(never)]
    pub fn route_in_steps<'f>(
        &'f self,
        op: &'f mut Op,
        steps: &'f Steps,
    ) -> BoxFuture<'f, Result<Answer, error::Error>> {
        Box::pin(self.router().execute_in_steps(op, steps))
    }

    /// Executes an operation. Takes the content out of `op`.
    pub(super) async fn execute_op(&self, op: &mut Op, deadline: Duration) -> Result<Answer, Error> {
        Ok(self.shared.router.execute_op(op, Instant::now() + deadline).await?)
    }

    #[doc(hidden)]
    pub fn router(&self) -> &Router<Arc<RemoteCaller>> {
        &self.shared.router
    }

    pub(super) fn remote(&self) -> &RemoteCaller {
        self.shared.router.caller()
    }

    pub(super) fn deadline(&self) -> Duration {
        self.shared.deadline
    }

    /// The least time for a grant of a lease, and for the first attempt of a wait for a lock. Both take several round trips.
    pub(super) fn shortest_limit(&self) -> Duration {
        LIMIT_MIN.max(ROUND_TRIPS_OF_FIRST_CALL * self.router().caller().round_trip())
    }

    pub(super) fn has_granted(&self) -> &AtomicBool {
        &self.shared.has_granted
    }
}
