//! The connection of a command to the cluster: the client library, with the deadline of the command.
//!
//! Invariant: every call has a deadline. A command that reads the state of the cluster never takes longer than that.

use super::{
    failure::{OUTCOME_UNKNOWN, exit_code_of},
    options::Options,
    text::KeyText,
};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::KeyKind,
};
use meridian_client::{
    Admin, Caller, Client,
    router::{RowWatch, Steps},
};
use meridian_proto::{
    op::{Answer, Op, Transact},
    v1,
};
use parking_lot::Mutex;
use std::{
    future::Future,
    io::{self, Write as _},
    time::Duration,
};
use tokio::time::{Instant, interval_at};

/// The keyspace that always exists. Its keys are bytes.
const KEYSPACE_DEFAULT: &str = "default";
/// Time to find a first node, however short the deadline of requests.
const CONNECT_MIN: Duration = Duration::from_secs(1);
/// Time to go on while every endpoint refuses connections: a node that is starting listens soon.
const REFUSED_MAX: Duration = Duration::from_secs(1);

/// The same nodes are named again only after this time without a change.
const WARN_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// A progress bar appears after this time, and is drawn this often.
const BAR_AFTER: Duration = Duration::from_secs(1);
const DRAW_EVERY: Duration = Duration::from_millis(200);

/// Says which nodes have not confirmed a change. A command with many changes, such as a restore, does not repeat itself.
fn warn_of_nodes_behind(nodes: &str) {
    static LAST: Mutex<Option<(String, Instant)>> = Mutex::new(None);
    let before = LAST.lock().replace((nodes.to_owned(), Instant::now()));
    if before.is_none_or(|(named, at)| named != nodes || at.elapsed() >= WARN_AGAIN_AFTER) {
        let warning = "these nodes have not confirmed the change, and may go on without it until they are in contact";
        let _not_written = writeln!(io::stderr(), "warning: {warning}: {nodes}");
    }
}

/// A connection to the cluster.
#[derive(Clone, Debug)]
pub struct Remote {
    client: Client,
    deadline: Duration,
}

macro_rules! calls {
    ($run:ident: $($(#[$doc:meta])* $name:ident($request:ident) -> $reply:ident = $op:ident, $result:ident;)*) => {
        impl Remote {
            $($(#[$doc])*
            ///
            /// # Errors
            /// The error of the cluster, or `UNREACHABLE` and its like if it gave no answer.
            pub async fn $name(&self, request: v1::$request) -> Result<v1::$reply, Error> {
                match self.$run(Op::$op(request)).await? {
                    Answer::$result(reply) => Ok(reply),
                    _ => Err(Error::new(ErrorKind::Internal, "the answer does not match the request")),
                }
            })*
        }
    };
}

calls! {
    run:
    /// Reads one row.
    get(GetRequest) -> GetReply = Get, Get;
    /// Writes one row.
    put(PutRequest) -> WriteReply = Put, Write;
    /// Deletes one row.
    delete(DeleteRequest) -> WriteReply = Delete, Write;
    /// Replaces or deletes a row if it meets a condition.
    compare_and_set(CompareAndSetRequest) -> WriteReply = CompareAndSet, Write;
    /// Adds to a row whose value is a number.
    increment(IncrementRequest) -> WriteReply = Increment, Write;
    /// Writes many rows.
    write(BatchRequest) -> BatchReply = Write, Batch;
    /// Reads one page of a range.
    scan(ScanRequest) -> ScanReply = Scan, Scan;
    /// Makes a write session, which has the time of a node.
    open_session(OpenSessionRequest) -> OpenSessionReply = OpenSession, OpenSession;
}

calls! {
    run_in_steps:
    /// Deletes a range.
    delete_range(DeleteRangeRequest) -> DeleteRangeReply = DeleteRange, DeleteRange;
    /// Counts the rows of a range.
    count(CountRequest) -> CountReply = Count, Count;
}

impl Remote {
    /// The round trip to the cluster.
    pub(crate) fn round_trip(&self) -> Duration {
        self.client.router().caller().round_trip()
    }

    async fn run(&self, op: Op) -> Result<Answer, Error> {
        Ok(self.client.run(op, self.deadline).await?)
    }

    /// Asks many partitions, each within the deadline. If that takes long, a terminal shows a bar.
    async fn run_in_steps(&self, mut op: Op) -> Result<Answer, Error> {
        let steps = Steps::each_within(self.deadline);
        let mut work = self.client.route_in_steps(&mut op, &steps);
        let mut bar = None;
        let mut ticks = interval_at(Instant::now() + BAR_AFTER, DRAW_EVERY);
        loop {
            tokio::select! {
                answer = &mut work => return answer,
                _ = ticks.tick() => {}
            }
            let (done, expected) = steps.progress();
            let bar = bar.get_or_insert_with(|| {
                let style = ProgressStyle::with_template("{bar:30} {human_pos} of {human_len} partitions, {eta} left");
                let bar = ProgressBar::new(expected).with_finish(ProgressFinish::AndClear);
                bar.with_style(style.expect("the template is right"))
            });
            bar.set_length(expected.max(done));
            bar.set_position(done);
        }
    }

    /// Checks rows, and writes others if they are as expected.
    ///
    /// # Errors
    /// As any write.
    pub async fn transact(&self, request: v1::TransactRequest) -> Result<v1::TransactReply, Error> {
        match self.client.run(Op::Transact(Transact { request, ..Default::default() }), self.deadline).await? {
            Answer::Transact(reply) => Ok(*reply),
            _ => Err(Error::new(ErrorKind::Internal, "the answer does not match the request")),
        }
    }

    /// Connects through any of the endpoints.
    ///
    /// # Errors
    /// `UNREACHABLE` naming the endpoints and their causes, when none answers.
    pub async fn connect(options: &Options) -> Result<Self, Error> {
        Self::connect_within(options, REFUSED_MAX).await
    }

    /// The same, also if the nodes are started at the same time: waits for them as long as the deadline says.
    ///
    /// # Errors
    /// As of [`Self::connect`].
    pub async fn connect_to_starting(options: &Options) -> Result<Self, Error> {
        Self::connect_within(options, options.deadline).await
    }

    async fn connect_within(options: &Options, refused: Duration) -> Result<Self, Error> {
        let (deadline, kept) = (options.deadline, options.kept.as_ref());
        if let Some(client) = kept.and_then(|kept| kept.client(&options.connected_with())) {
            return Ok(Self { client, deadline });
        }
        let builder = options.client().connect_deadline(deadline.max(CONNECT_MIN)).refused_deadline(refused);
        let client = builder.connect().await?;
        client.on_nodes_behind(warn_of_nodes_behind);
        options.last_client.set(client.clone());
        if let Some(kept) = kept {
            kept.keep(&options.endpoints, options.connected_with(), client.clone());
        }
        Ok(Self { client, deadline })
    }

    /// The client library.
    #[must_use]
    pub const fn client(&self) -> &Client {
        &self.client
    }

    /// Commands that change the cluster. They may take longer than the deadline of requests.
    #[must_use]
    pub fn admin(&self) -> Admin {
        self.client.admin()
    }

    /// How keys of the keyspace are converted from text and to text.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`, or an error of the cluster.
    pub async fn key_text(&self, options: &Options) -> Result<KeyText, Error> {
        let kind = match options.keyspace.as_str() {
            KEYSPACE_DEFAULT => KeyKind::Bytes,
            name => kind_of(&self.keyspace(name).await?.keyspace.unwrap_or_default()),
        };
        Ok(KeyText { kind, hex: options.hex })
    }

    /// Begins to watch rows.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`, `PAGE_TOKEN_INVALID`, and for a wrong range.
    pub(super) async fn watch(&self, request: v1::WatchRowsRequest) -> Result<RowWatch<impl Caller>, Error> {
        self.client.router().watch(request).await
    }

    /// State of the cluster.
    ///
    /// # Errors
    /// When the cluster gives no answer.
    pub async fn cluster_status(&self) -> Result<v1::ClusterStatusReply, Error> {
        let admin = self.client.admin();
        self.in_time(async move { Ok(admin.status().await?) }).await
    }

    /// The nodes with their state and load.
    ///
    /// # Errors
    /// When the cluster gives no answer.
    pub async fn nodes(&self) -> Result<Vec<v1::NodeStatus>, Error> {
        let admin = self.client.admin();
        self.in_time(async move { Ok(admin.nodes().await?) }).await
    }

    /// The users with their grants and tokens.
    ///
    /// # Errors
    /// When the cluster refuses or gives no answer.
    pub async fn users(&self) -> Result<v1::ListUsersReply, Error> {
        let admin = self.client.admin();
        self.in_time(async move { Ok(admin.users_and_roles().await?) }).await
    }

    /// The keyspaces by name.
    ///
    /// # Errors
    /// When the cluster gives no answer.
    pub async fn keyspaces(&self) -> Result<Vec<v1::Keyspace>, Error> {
        let admin = self.client.admin();
        self.in_time(async move { Ok(admin.keyspaces().await?) }).await
    }

    /// One keyspace, its partitions, and how many failures it survives.
    ///
    /// # Errors
    /// `KEYSPACE_UNKNOWN`, or an error of the cluster.
    pub async fn keyspace(&self, name: &str) -> Result<v1::GetKeyspaceReply, Error> {
        let admin = self.client.admin();
        self.in_time(async move { Ok(admin.keyspace(name).await?) }).await
    }

    /// The state of a partition, and the decisions about it.
    ///
    /// # Errors
    /// `WRONG_PARTITION` if there is no such partition, or an error of the cluster.
    pub async fn explain_partition(&self, partition: u64) -> Result<v1::ExplainPartitionReply, Error> {
        let admin = self.client.admin();
        self.in_time(async move { Ok(admin.explain_partition(partition).await?) }).await
    }

    /// What is wrong in the cluster, or would be wrong without these nodes.
    ///
    /// # Errors
    /// When the cluster gives no answer.
    pub async fn diagnose(&self, if_lost: &[u64]) -> Result<v1::DiagnoseReply, Error> {
        let admin = self.client.admin();
        self.in_time(async move { Ok(admin.diagnose(if_lost).await?) }).await
    }

    /// Creates a keyspace.
    ///
    /// # Errors
    /// When the cluster refuses or gives no answer.
    pub async fn create_keyspace(&self, request: v1::CreateKeyspaceRequest) -> Result<v1::CreateKeyspaceReply, Error> {
        let admin = self.client.admin().within(self.deadline);
        admin.create_keyspace(request).await.map_err(|error| with_keyspace_advice(error.into()))
    }

    /// Drops a keyspace.
    ///
    /// # Errors
    /// When the cluster refuses or gives no answer.
    pub async fn drop_keyspace(&self, request: v1::DropKeyspaceRequest) -> Result<v1::DropKeyspaceReply, Error> {
        let admin = self.client.admin().within(self.deadline);
        admin.drop_keyspace_with(request).await.map_err(|error| with_keyspace_advice(error.into()))
    }

    /// Ends a call at the deadline of requests.
    async fn in_time<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let late =
            |_| Error::new(ErrorKind::DeadlineExceeded, format!("no answer within {} ms", self.deadline.as_millis()));
        tokio::time::timeout(self.deadline, call).await.map_err(late)?
    }
}

/// Adds what to do next when a keyspace could not be created or dropped. The advice that errors have otherwise is for
/// reads and writes of rows.
fn with_keyspace_advice(mut error: Error) -> Error {
    if error.kind() == ErrorKind::DeadlineExceeded {
        // The node may still execute the command.
        error.outcome.get_or_insert(Outcome::Unknown);
    }
    let next = if exit_code_of(&error) == OUTCOME_UNKNOWN {
        "see `meridian keyspace list` before you repeat the command"
    } else if matches!(error.kind(), ErrorKind::NoQuorum | ErrorKind::LeaderUnknown) {
        "see `meridian cluster status`, and repeat the command when the placement driver has a leader"
    } else {
        return error;
    };
    if error.metadata.iter().any(|(name, _)| name == "next") { error } else { error.with("next", next) }
}

/// The kind of keys in a keyspace.
#[must_use]
pub fn kind_of(keyspace: &v1::Keyspace) -> KeyKind {
    match keyspace.keys() {
        v1::KeyKind::Integer => KeyKind::Integer { max: keyspace.max },
        v1::KeyKind::Bytes | v1::KeyKind::Unspecified => KeyKind::Bytes,
    }
}
