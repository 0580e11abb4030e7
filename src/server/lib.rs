//! The server: gRPC and HTTP services, and how a process becomes a node of a cluster.
//!
//! [`start`] opens the data directory and the log, and begins to listen. The process then runs as a node if its data
//! directory says that it is one. Otherwise it waits until `meridian init` forms the cluster, or until a node of a
//! cluster lets it join. While it waits, requests fail with `NOT_INITIALIZED`, or with `UNREACHABLE` if it belongs to a
//! cluster already and is starting.
//!
//! | to learn about | read |
//! |---|---|
//! | connections, and the messages of gRPC calls | `port`, then `calls` |
//! | requests that read and write rows | `rows` passes them to [`meridian_service`] |
//! | forming, joining and coming back to a cluster | `forming` |
//! | the state that all services share; starting and stopping without failing requests | `process` |
//! | the `Admin` service | `admin`, `dropped`, `quotas` |
//! | continuing from one node; reading the directories of stopped nodes | `cluster_recovery`, [`stopped`] |
//! | the `Topology` service | `topology` |
//! | certificates; who sends a request, and whether they may | `access` |
//! | the checks of the surroundings; saving rows after files are lost | `host`, `from_memory` |
//! | health checks, findings and metrics | `health`, `admin::findings`, `http` |
//! | etcd's API | `etcd_port`, `passwords` |
//! | the web console | `console` |
//! | a whole cluster in one process | [`dev`] |
//! | the port of a node in the simulation | [`simulated`] |
//!
//! Invariants:
//! * nothing is written to a data directory whose parts do not belong together;
//! * the identity of the node is on disk before the node does anything under it;
//! * connections are refused until the node can answer requests. A client that is refused asks another node at once,
//!   but one that is accepted would wait.

#![recursion_limit = "256"] // the compiler follows the future of a call through all layers, to see that it is `Send`

mod access;
mod admin;
mod calls;
mod cluster_recovery;
mod console;
pub mod dev;
mod dropped;
mod effect;
mod etcd_port;
mod forming;
mod from_memory;
mod health;
mod host;
mod http;
mod internode;
mod passwords;
mod port;
mod process;
mod quotas;
#[cfg(test)]
#[path = "../../tests/released/recorded.rs"]
mod recorded;
mod rows;
pub mod simulated;
pub mod stopped;
mod topology;

pub use console::calls::etcd_store_json;
pub use host::memory::warning as memory_warning;
pub use meridian_kv::etcd_key_value;
pub use meridian_placement::{
    ETCD_KEYSPACE,
    access::{ROOT_ROLE, leave_root_at},
    etcd_keyspace, etcd_store_name, is_etcd_store,
};
pub use meridian_service::etcd::{Etcd, WatchOptions, elections as etcd_elections, retire_store};
pub use meridian_service::responder::Responder;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub use port::authority::fuzz as fuzz_authority;
pub use process::memory::{dedicate_process, is_small_process};

use futures_util::future::BoxFuture;
use meridian_base::error::Error;
use meridian_client::query::MESSAGE_BYTES_MAX;
use meridian_env::{self as env, Scope, net};
use meridian_faults::Control;
use meridian_node::{
    Node,
    config::{NodeConfig, SettingError, Storage},
    hand_over_all,
    identity::{DataDir, DataDirError, Identity},
};
use meridian_placement::backups::shell_word;
use meridian_proto::{self as proto, DESCRIPTORS, internal::internode_server::InternodeServer, v1};
use meridian_telemetry as telemetry;
use meridian_transport::starts::{KnownStarts, Start};
use port::listen::KillSwitch;
use process::Process;
use process::lifecycle::Stage;
use std::{io, net::SocketAddr, path::Path, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;

/// How long a stopping node waits until all clients have their answers and have left. Together with the time for
/// handing over its partitions this is less than the 10 s after which Docker kills a container.
const CLOSE_MAX: Duration = Duration::from_secs(4);
/// How long [`ServerHandle::stop`] waits for the tasks of the node to end.
const END_MAX: Duration = Duration::from_secs(2);
/// How long [`ServerHandle::stop`] waits for the disk to take the last round of `owner.json`.
const LAST_ROUND_MAX: Duration = Duration::from_millis(500);
/// Time between HTTP/2 pings to clients that send nothing.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);

/// Why a node did not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// All errors in the configuration.
    #[error("the configuration has {} fault(s):\n{}", .0.len(), lines(.0))]
    Config(Vec<SettingError>),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// An address cannot be listened on.
    #[error("cannot listen on {address} ({setting}): {source}; is another node running there?")]
    Listen {
        /// Setting that names it.
        setting: &'static str,
        /// Address.
        address: SocketAddr,
        /// Cause.
        source: io::Error,
    },
    /// The log or the snapshots cannot be opened.
    #[error("the log in {path} cannot be opened: {source}")]
    Log {
        /// Folder.
        path: String,
        /// Cause.
        source: io::Error,
    },
    /// A file that all replicas of the node need is damaged or lost.
    #[error(
        "{cause}\nKeep the data directory, because it may have the only copy of rows. If the damage cannot be undone, this \
         command checks that the other nodes have all rows, moves the files aside, and lets the next start rebuild the node:\n  {command}"
    )]
    Damaged {
        /// What is damaged.
        cause: Box<Self>,
        /// The command that repairs the node.
        command: String,
    },
    /// A folder of the node cannot be written. The systemd unit makes all folders read-only that lie outside of the data directory.
    #[error(
        "{cause}\nIf the disk itself is writable and systemd starts the node, allow the folder with `systemctl edit meridian`:\n  \
         [Service]\n  ReadWritePaths={folders}"
    )]
    ReadOnly {
        /// What could not be written.
        cause: Box<Self>,
        /// The folders of the node, without links, as systemd reads them.
        folders: String,
    },
    /// The control file of a fault drill cannot be opened (`drill_control`).
    #[error(transparent)]
    Control(io::Error),
    /// The cluster refused this process, or another process has taken its place.
    #[error("this node was refused: {0}")]
    Refused(Error),
    /// The cluster admitted this process, but it cannot run as a node, for example because its log cannot be opened.
    #[error("this node cannot run: {}", .0.message)]
    CannotRun(Error),
    /// A development cluster ([`dev`]) was not formed, or did not become healthy in time.
    #[error("the cluster did not start: {0}")]
    Unhealthy(Error),
}

impl StartError {
    /// Adds systemd's setting to an error about a read-only folder.
    fn with_writable_folders(self, config: &NodeConfig) -> Self {
        match &self {
            Self::DataDir(DataDirError::Io { source, .. }) | Self::Log { source, .. }
                if source.kind() == io::ErrorKind::ReadOnlyFilesystem =>
            {
                Self::ReadOnly { cause: Box::new(self), folders: host::real_folders(&config.data) }
            }
            _ => self,
        }
    }

    /// Adds the command that repairs the node to an error about damaged or read-only files.
    fn with_remedy(self, config: &NodeConfig) -> Self {
        let is_damage = match &self {
            Self::DataDir(DataDirError::Damaged { .. }) => true,
            Self::DataDir(DataDirError::Part { bad, .. }) => bad.flaw != meridian_node::identity::parts::Flaw::Missing,
            Self::Log { source, .. } => meridian_log::is_damage(source),
            _ => false,
        };
        if !is_damage {
            return self.with_writable_folders(config);
        }
        Self::Damaged { cause: Box::new(self), command: replace_command(config) }
    }

    /// Makes the error for the log or the snapshots in this folder.
    fn at(folder: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = folder.display().to_string();
        |source| Self::Log { path, source: env::storage::with_remedy(&source) }
    }
}

/// The data directory, as a word of a command.
fn data_word(config: &NodeConfig) -> String {
    shell_word(&std::path::absolute(&config.data).unwrap_or_else(|_| config.data.clone()).to_string_lossy())
}

/// The command that lets a stopped node begin again in its directory.
fn replace_command(config: &NodeConfig) -> String {
    let address = shell_word(&config.advertised_at(config.listen));
    let mut command = format!("meridian node replace {address} --data {}", data_word(config));
    if !config.join.is_empty() {
        command += &format!(" --endpoints {}", shell_word(&config.join.join(",")));
    }
    command
}

fn lines(faults: &[SettingError]) -> String {
    faults.iter().map(|fault| format!("  {fault}")).collect::<Vec<_>>().join("\n")
}

/// The answer to a gRPC call: its reply, or a status with all details of the error.
fn respond<T>(answer: Result<T, Error>) -> Result<tonic::Response<T>, tonic::Status> {
    answer.map(tonic::Response::new).map_err(|error| proto::status_of(&error))
}

/// A started node.
pub struct ServerHandle {
    process: Arc<Process>,
    address: SocketAddr,
    http: SocketAddr,
    switch: KillSwitch,
    failed: watch::Receiver<Option<Error>>,
}

impl ServerHandle {
    /// Address that clients and nodes connect to.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Address of `/metrics`, `/livez`, `/readyz` and the web console.
    #[must_use]
    pub const fn http_address(&self) -> SocketAddr {
        self.http
    }

    /// Addresses of etcd's API, if the setting `etcd.listen` turns it on.
    #[must_use]
    pub fn etcd_ports(&self) -> &[meridian_node::config::EtcdPort] {
        &self.process.config.etcd_listen
    }

    /// Whether everybody who can reach the node can use it, because it accepts plain connections.
    #[must_use]
    pub fn accepts_plain(&self) -> bool {
        !self.process.security.requires_tls()
    }

    /// Changes how many connections may be open, and for how long, on which nobody has shown yet that they may use the
    /// node. For tests.
    pub fn limit_strangers(&self, connections: usize, time_max: Duration) {
        self.process.newcomers.set_limits(connections, time_max);
    }

    /// The node, once the process is part of a cluster.
    #[must_use]
    pub fn node(&self) -> Option<Arc<Node>> {
        self.process.running.load_full().map(|running| Arc::clone(running.responder.node()))
    }

    /// The part of the node that answers requests, once the process is part of a cluster.
    #[must_use]
    pub fn responder(&self) -> Option<Responder> {
        self.process.running.load_full().map(|running| running.responder.clone())
    }

    /// Forms the cluster. If there is one already, the reply describes it.
    ///
    /// # Errors
    /// When the cluster cannot be formed now.
    #[inline(never)]
    pub fn init(&self, replicas: u32) -> BoxFuture<'_, Result<v1::InitReply, Error>> {
        Box::pin(self.process.init(v1::InitRequest { replicas, feature_level: 0 }))
    }

    /// Waits until the cluster refuses this node, or the node cannot run. The process then has to stop. Returns why.
    pub async fn failed(&mut self) -> StartError {
        loop {
            if let Some(error) = self.failed.borrow_and_update().clone() {
                return if forming::join::is_final(&error) {
                    StartError::Refused(error)
                } else {
                    StartError::CannotRun(error)
                };
            }
            if self.failed.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until an operator asks that the cluster continues from this node alone. The caller must then call
    /// [`Self::continue_alone`]. Unless such a future exists, the request is refused.
    pub fn recovery_asked(&self) -> BoxFuture<'static, ()> {
        let mut asked = self.process.recovery_asked.subscribe();
        Box::pin(async move {
            if asked.wait_for(Option::is_some).await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }

    /// Stops the node, makes it the only one of its cluster, and starts it again. If the recovery fails, it starts as it
    /// was, and tells the operator why.
    ///
    /// # Errors
    /// When the node does not start again.
    #[inline(never)]
    pub fn continue_alone(self) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            if !self.process.prepare_recovery().await {
                return Ok(self);
            }

            let config = NodeConfig { listen: self.address, http: self.http, ..self.process.config.clone() };
            let revision_jump = self.process.recovery_asked.borrow().and_then(|asked| asked.revision_jump);
            self.stop().await;
            let result = cluster_recovery::recover_directory(&config.data, revision_jump).await;
            start_process(config, Some(result)).await
        })
    }

    /// Prepares a stop that clients do not notice. Hands the leadership of each partition to another node, if there is
    /// one that takes it at once. Then sends the clients to other nodes. All requests that arrive in the meantime are
    /// answered. Takes up to 9 s.
    #[inline(never)]
    pub fn hand_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.process.lifecycle.begin(Stage::HandingOver);
            if let Some(node) = self.node() {
                self.process.scope.run(async move { hand_over_all(&node).await }).await;
            }
            self.process.lifecycle.begin(Stage::Closing);
            if timeout(CLOSE_MAX, self.process.lifecycle.all_closed()).await.is_err() {
                tracing::warn!("some clients still wait for answers; their connections are closed now");
            }
        })
    }

    /// Stops the node: ends connections, stops replicas, and releases the data directory.
    #[inline(never)]
    pub fn stop(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.process.lifecycle.begin(Stage::Closing);
            let running = self.process.running.swap(None);
            if let Some(running) = running {
                running.responder.node().stop().await;
                let _late = timeout(LAST_ROUND_MAX, self.process.write_last_round(running.owners.clone())).await;
            }
            let _late = timeout(LAST_ROUND_MAX, host::restarts::note_stop(Arc::clone(&self.process))).await;
            let scope = Arc::clone(&self.process.scope);
            self.kill();
            // The last task that ends releases the data directory.
            let ended = async {
                while scope.live_tasks() > 0 {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            let _late = timeout(END_MAX, ended).await;
        })
    }

    /// Ends the node without warning, as a crash would: tasks and connections end wherever they are.
    pub fn kill(self) {
        self.process.running.store(None);
        self.switch.kill();
        self.process.scope.abort_all();
    }
}

impl std::fmt::Debug for ServerHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerHandle").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Starts a node. When this returns, the process answers requests, but it may not be part of a cluster yet.
///
/// # Errors
/// See [`StartError`]. Nothing keeps running then.
#[inline(never)]
pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<ServerHandle, StartError>> {
    // An `async fn` is compiled in each crate that awaits it, with all that it awaits or spawns: here, the whole server.
    Box::pin(async move { start_process(config.clone(), None).await.map_err(|error| error.with_remedy(&config)) })
}

async fn start_process(
    mut config: NodeConfig,
    recovery: Option<cluster_recovery::Recovery>,
) -> Result<ServerHandle, StartError> {
    config.validate().map_err(StartError::Config)?;
    telemetry::install_metrics();
    let control = config.drill_control.as_deref().map(Control::open).transpose().map_err(StartError::Control)?;
    let data = (config.storage == Storage::Disk).then(|| DataDir::open(&config.data)).transpose()?;
    let identity = known_identity(data.as_ref())?;
    let security = access::encryption::open(&config, process::clock(control.as_ref()), data.as_ref())?;
    let (start, starts) = known_starts(data.as_ref())?;
    let (socket, address) = reserve("listen", config.listen)?;
    let (http_socket, http) = reserve("http", config.http)?;
    let http_listener = listen_on("http", http_socket, http)?;
    let etcd = reserve_for_etcd(&mut config)?;
    let scope = Scope::random();
    let process = Arc::new(Process {
        budgets: config.budgets.for_machine(meridian_env::os::memory_limit::machine_bytes(Path::new("/"))),
        names: Arc::new(process::names::Names::open(data.as_ref())),
        data,
        control,
        recovery: recovery.into(),
        start,
        starts,
        ..Process::new(config, address, identity, security, Arc::clone(&scope))
    });
    let failures = process.failed.subscribe();
    let switch = KillSwitch::default();
    // Health checks are answered while the log is read, because that can take long.
    scope.enter(|| {
        let console = console::Console::new(Arc::clone(&process), http);
        env::spawn(http::serve(http_listener, Arc::clone(&process), console));
        env::spawn(health::log_progress(Arc::clone(&process)));
        env::spawn(access::openness::publish(Arc::clone(&process)));
        env::spawn(Arc::clone(&process).keep_starts());
        env::spawn(process::forgotten::run(Arc::clone(&process)));
    });
    let handle = ServerHandle { process, address, http, switch, failed: failures };
    serve(handle, socket, etcd).await
}

/// Reserves the ports of etcd's API, and writes their numbers into the settings.
fn reserve_for_etcd(config: &mut NodeConfig) -> Result<Vec<net::Port>, StartError> {
    let mut sockets = Vec::new();
    for port in &mut config.etcd_listen {
        let (socket, address) = reserve("etcd.listen", port.address)?;
        port.address = address;
        sockets.push(socket);
    }
    Ok(sockets)
}

/// Runs as the node that the data directory names, if it names one, and begins to accept connections.
async fn serve(handle: ServerHandle, socket: net::Port, etcd: Vec<net::Port>) -> Result<ServerHandle, StartError> {
    let ServerHandle { process, address, switch, .. } = &handle;
    let (scope, address) = (&process.scope, *address);
    let resumed = scope.run(Arc::clone(process).resume()).await;
    let ports = &process.config.etcd_listen;
    let listen_for_etcd = || {
        etcd.into_iter()
            .zip(ports)
            .map(|(socket, port)| listen_on("etcd.listen", socket, port.address))
            .collect::<Result<Vec<_>, _>>()
    };
    match resumed.and_then(|()| Ok((listen_on("listen", socket, address)?, listen_for_etcd()?))) {
        Ok((listener, for_etcd)) => {
            process.lifecycle.begin(Stage::Serving);
            scope.enter(|| {
                env::spawn(serve_grpc(Arc::clone(process), listener, switch.clone()));
                for (listener, port) in for_etcd.into_iter().zip(ports) {
                    env::spawn(etcd_port::serve(Arc::clone(process), listener, port.clone(), switch.clone()));
                }
                env::spawn(forming::join::run(Arc::clone(process)));
                env::spawn(host::run(Arc::clone(process)));
                env::spawn(host::shortage::run(Arc::clone(process), address));
            });
        }
        // `ServerHandle::failed` reports this, as it does when the cluster refuses the node later.
        Err(StartError::Refused(error)) => drop(process.failed.send_replace(Some(error))),
        Err(error) => {
            switch.kill();
            scope.abort_all();
            return Err(error);
        }
    }
    Ok(handle)
}

/// The identity in the data directory, or a new one. [`Process::resume`] saves it.
fn known_identity(data: Option<&DataDir>) -> Result<Identity, DataDirError> {
    let stored = data.map(DataDir::identity).transpose()?.flatten();
    Ok(stored.unwrap_or_else(|| Identity::new(uuid::Uuid::new_v4().to_string())))
}

/// The next start of the data directory, which [`Process::resume`] saves, and the known starts of other nodes.
fn known_starts(data: Option<&DataDir>) -> Result<(Option<Start>, Arc<KnownStarts>), DataDirError> {
    let Some(data) = data else { return Ok(Default::default()) };
    let (process, _) = uuid::Uuid::new_v4().as_u64_pair();
    Ok((Some(data.next_start(process)?), KnownStarts::from_saved(data.starts_seen()?)))
}

/// Binds an address without listening on it yet, so that connections are refused.
fn reserve(setting: &'static str, address: SocketAddr) -> Result<(net::Port, SocketAddr), StartError> {
    let reserved = || {
        let socket = net::Port::reserve(address)?;
        let bound = socket.local_addr()?;
        Ok((socket, bound))
    };
    reserved().map_err(|source| StartError::Listen { setting, address, source })
}

fn listen_on(setting: &'static str, socket: net::Port, address: SocketAddr) -> Result<net::Listener, StartError> {
    socket.listen().map_err(|source| StartError::Listen { setting, address, source })
}

async fn serve_grpc(process: Arc<Process>, listener: net::Listener, switch: KillSwitch) {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    const MADE_BY_BUILD: &str = "the descriptors were made by the build";
    let kv = rows::kv::KvService(Arc::clone(&process));
    let routes = Routes::default()
        .add_service(HealthServer::new(health::HealthService(Arc::clone(&process))))
        .add_service(reflection().build_v1().expect(MADE_BY_BUILD))
        // grpc_cli, grpcui and Postman use this version.
        .add_service(reflection().build_v1alpha().expect(MADE_BY_BUILD))
        .add_service(v1::topology_server::TopologyServer::new(topology::TopologyService(Arc::clone(&process))))
        .add_service(admin::AdminService(Arc::clone(&process)))
        .add_service(InternodeServer::new(internode::InternodeService(Arc::clone(&process))));
    calls::serve(port::listen::incoming(port::accept::Acceptor::new(listener), switch), kv, routes.prepare()).await;
}
