//! Reading rows: by key ([`Get`], [`GetMany`]), and by range ([`Scan`], [`Count`]).
//!
//! A method of [`Keyspace`] makes such an operation, its own methods set options, and `.await` sends the request:
//!
//! ```no_run
//! # async fn example(users: meridian::client::Keyspace) -> Result<(), meridian::client::Error> {
//! use meridian::client::Consistency;
//!
//! let row = users.get("anna").consistency(Consistency::Eventual).await?;
//! # drop(row);
//! # Ok(())
//! # }
//! ```

use super::{
    Consistency, Error, Keyspace, Session, Time,
    keys::{IntoBytes, KeyType, RawKeys, Row, empty},
    query::{self, BATCH_ITEMS_MAX},
    remote::first_get::Asked,
    router::{SCAN_RESTARTS_MAX, may_restart, mismatched},
};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::{
    future::{Future, IntoFuture},
    pin::Pin,
    time::Duration,
};
use tokio::time::Instant;

/// The future of an operation.
pub type Running<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

/// The options of a read, and the session that it belongs to.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadChoice {
    options: v1::ReadOptions,
    session: Option<Session>,
}

impl ReadChoice {
    /// The options for the request. They include what the session has seen until now.
    fn to_pb(&self) -> Option<v1::ReadOptions> {
        let mut options = self.options.clone();
        if let Some(session) = &self.session {
            options.session_token = session.token();
        }
        Some(options)
    }

    /// Adds to the session what these answers have shown.
    fn saw<'a>(&self, reads: impl IntoIterator<Item = &'a v1::ReadInfo>) -> Result<(), Error> {
        let Some(session) = &self.session else { return Ok(()) };
        reads.into_iter().try_for_each(|read| session.see(&read.session_token))
    }
}

macro_rules! read_methods {
    ($name:ident) => {
        impl<K: KeyType> $name<K> {
            /// Sets how fresh the answer must be. The default is linearizable.
            pub fn consistency(mut self, consistency: Consistency) -> Self {
                consistency.set(&mut self.read.options);
                self
            }

            /// Reads at least what this session has seen, from any replica. Then the session has also seen this answer.
            pub fn session(mut self, session: &Session) -> Self {
                self.read.options.consistency = v1::Consistency::Session as i32;
                self.read.session = Some(session.clone());
                self
            }

            /// Reads the rows as they were at this time, from any replica. The consistency is ignored then. Fails with
            /// `HISTORY_COMPACTED` if they have changed since, and the history does not reach back that far.
            pub fn at(mut self, time: Time) -> Self {
                self.read.options.at = time.version();
                self
            }

            /// Accepts an eventual answer if the chosen consistency cannot be reached. `ReadInfo::degraded` is true
            /// then.
            pub fn or_degrade(mut self) -> Self {
                self.read.options.on_unavailable = v1::OnUnavailable::Degrade as i32;
                self
            }

            /// Sets the time for the whole operation, and for a scan the time for each page. The default is the
            /// client's.
            pub fn deadline(mut self, deadline: Duration) -> Self {
                self.deadline = deadline;
                self
            }
        }
    };
}

read_methods!(Get);
read_methods!(GetMany);
read_methods!(Count);
read_methods!(Scan);

macro_rules! moment_methods {
    ($name:ident) => {
        impl<K: KeyType> $name<K> {
            /// Makes the whole read show one moment, or fail. It has every write that was acknowledged before, at any
            /// consistency. The page tokens and the parts of a scan then have that moment, too.
            pub fn snapshot(mut self) -> Self {
                self.read.options.snapshot = true;
                self
            }

            /// Reads each partition at a moment of its own. That saves a round trip, but the result can miss a row that moves,
            /// or have it twice.
            pub fn separate_moments(mut self) -> Self {
                self.read.options.separate_moments = true;
                self
            }
        }
    };
}

moment_methods!(GetMany);
moment_methods!(Count);
moment_methods!(Scan);

/// Makes `.await` of an operation call its method `run`.
macro_rules! into_future {
    ($name:ident, $output:ty) => {
        impl<K: KeyType> IntoFuture for $name<K> {
            type Output = Result<$output, Error>;
            type IntoFuture = Running<$output>;

            fn into_future(self) -> Self::IntoFuture {
                Box::pin(self.run())
            }
        }
    };
}
pub(super) use into_future;

/// Reads one row. The result is `None` if the row does not exist.
#[derive(Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Get<K: KeyType> {
    pub(super) keyspace: Keyspace<K>,
    pub(super) key: Bytes,
    pub(super) read: ReadChoice,
    pub(super) deadline: Duration,
}

impl<K: KeyType> Get<K> {
    /// For eventual reads: whether the leader or other replicas are asked before the answer is "not found". The default
    /// is true.
    pub fn confirm_absent(mut self, confirm: bool) -> Self {
        self.read.options.confirm_absent = Some(confirm);
        self
    }

    /// Reads the row, and also returns which replica answered and how fresh the answer is.
    ///
    /// # Errors
    /// As of the operation itself.
    pub async fn with_info(mut self) -> Result<(Option<Row<K>>, v1::ReadInfo), Error> {
        let (row, read) = self.ask().await?;
        Ok((row.map(Row::of_pb).transpose()?, read))
    }

    pub(super) async fn ask(&mut self) -> Result<(Option<v1::Row>, v1::ReadInfo), Error> {
        let reply = self.reply().await?;
        Ok((reply.row, reply.read.unwrap_or_default()))
    }

    async fn reply(&mut self) -> Result<v1::GetReply, Error> {
        if let Some(session) = &self.read.session {
            self.read.options.session_token = session.token();
        }
        let (keyspace, began) = (self.keyspace.as_str(), Instant::now());
        let asked =
            Asked { keyspace, key: &self.key, options: &self.read.options, began, deadline: began + self.deadline };
        let reply = self.keyspace.client().router().get_row(asked).await?;
        self.read.saw(&reply.read)?;
        Ok(reply)
    }
}

impl<K: KeyType> IntoFuture for Get<K> {
    type Output = Result<Option<Row<K>>, Error>;
    type IntoFuture = Running<Option<Row<K>>>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move { self.reply().await?.row.map(Row::of_pb).transpose() })
    }
}

/// Reads many rows. The result has an item for each key, in the order of the keys.
///
/// A linearizable or lease read shows one moment. Beyond 1,000 keys, that needs the right to read all rows from the lowest key to
/// the highest.
#[derive(Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct GetMany<K: KeyType> {
    pub(super) keyspace: Keyspace<K>,
    pub(super) keys: Vec<Bytes>,
    pub(super) read: ReadChoice,
    pub(super) deadline: Duration,
}

impl<K: KeyType> GetMany<K> {
    /// Reads the rows, and also returns for each one how it was read. `ReadInfo::one_moment` says whether all show one moment.
    ///
    /// # Errors
    /// As of the operation itself.
    pub async fn with_info(mut self) -> Result<(Vec<Option<Row<K>>>, Vec<v1::ReadInfo>), Error> {
        let until = Instant::now() + self.deadline;
        let needs_several = self.keys.len() > BATCH_ITEMS_MAX && self.read.options.at == 0;
        if needs_several && self.read.options.snapshot {
            query::check_items("keys", self.keys.len())?;
        }

        if !needs_several {
            return self.read_pieces(0, until).await;
        }

        let keyspace = self.keyspace.clone();
        let router = keyspace.client().router();
        let all = v1::BatchGetRequest {
            keyspace: keyspace.name(),
            keys: self.keys,
            options: self.read.to_pb(),
            ..Default::default()
        };
        let held = router.hold_keys(&all, until).await?;
        self.keys = all.keys;
        self.read.options.separate_moments |= held.moment == 0;

        let read = self.read_pieces(held.moment, until).await;
        router.release_keys(held).await;
        read
    }

    /// Reads the rows at a moment, or with 0 at present. Each request has as many keys as a node accepts.
    async fn read_pieces(
        mut self,
        moment: u64,
        until: Instant,
    ) -> Result<(Vec<Option<Row<K>>>, Vec<v1::ReadInfo>), Error> {
        let mut rows = Vec::with_capacity(self.keys.len());
        let mut reads = Vec::with_capacity(self.keys.len());
        while !self.keys.is_empty() {
            let later = self.keys.split_off(self.keys.len().min(BATCH_ITEMS_MAX));
            let (keyspace, options) = (self.keyspace.name(), self.read.to_pb());
            let keys = std::mem::replace(&mut self.keys, later);
            let get = v1::BatchGetRequest { keyspace, keys, options, moment, ..Default::default() };
            let left = until.saturating_duration_since(Instant::now());
            let Answer::BatchGet(reply) = self.keyspace.execute(Op::BatchGet(get), left).await? else {
                return Err(mismatched().into());
            };
            self.read.saw(reply.items.iter().flat_map(|item| &item.read))?;
            for item in reply.items {
                rows.push(item.row.map(Row::of_pb).transpose()?);
                reads.extend(item.read);
            }
        }
        Ok((rows, reads))
    }

    async fn run(self) -> Result<Vec<Option<Row<K>>>, Error> {
        Ok(self.with_info().await?.0)
    }
}

into_future!(GetMany, Vec<Option<Row<K>>>);

/// Counts the rows of a range. A linearizable or lease count shows one moment.
#[derive(Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Count<K: KeyType> {
    pub(super) keyspace: Keyspace<K>,
    pub(super) range: v1::KeyRange,
    pub(super) prefix: Bytes,
    pub(super) read: ReadChoice,
    pub(super) deadline: Duration,
}

impl<K: KeyType> Count<K> {
    async fn run(self) -> Result<u64, Error> {
        Ok(self.with_info().await?.0)
    }

    /// Counts, and also returns how each partition was read. `ReadInfo::one_moment` says whether the count shows one moment.
    ///
    /// # Errors
    /// As of the operation itself.
    pub async fn with_info(self) -> Result<(u64, Vec<v1::ReadInfo>), Error> {
        let count = v1::CountRequest {
            keyspace: self.keyspace.name(),
            range: Some(self.range),
            prefix: self.prefix,
            options: self.read.to_pb(),
        };
        match self.keyspace.execute(Op::Count(count), self.deadline).await? {
            Answer::Count(reply) => {
                self.read.saw(&reply.reads)?;
                Ok((reply.count, reply.reads))
            }
            _ => Err(mismatched().into()),
        }
    }
}

impl Count<RawKeys> {
    /// Counts only the rows of the range whose keys begin with `prefix`.
    pub fn prefix(mut self, prefix: impl IntoBytes) -> Self {
        self.prefix = empty::checked_prefix(prefix.into_bytes());
        self
    }
}

into_future!(Count, u64);

/// Reads the rows of a range, in the order of their keys.
///
/// A linearizable or lease scan shows one moment, with all its pages. A loop sees no row that is written while it runs.
#[derive(Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Scan<K: KeyType> {
    pub(super) keyspace: Keyspace<K>,
    pub(super) request: v1::ScanRequest,
    pub(super) read: ReadChoice,
    pub(super) deadline: Duration,
}

/// One page of a scan.
#[derive(Clone, Debug)]
pub struct Page<K: KeyType> {
    /// The rows. There may be none although more pages follow.
    pub rows: Vec<Row<K>>,
    /// Which replicas answered and how fresh their answers are, with one item for each partition.
    pub reads: Vec<v1::ReadInfo>,
    /// With [`Scan::skip_unavailable`]: the ranges that could not be read.
    pub missing: Vec<v1::MissingRange>,
    /// Where the next page begins, for [`Scan::page_token`]. Empty: this is the last page.
    pub next: Bytes,
}

impl<K: KeyType> Page<K> {
    fn of_pb(page: v1::ScanReply, read: &ReadChoice) -> Result<Self, Error> {
        read.saw(&page.reads)?;
        let rows: Result<Vec<Row<K>>, Error> = page.rows.into_iter().map(Row::of_pb).collect();
        Ok(Self { rows: rows?, reads: page.reads, missing: page.missing, next: page.next_page_token })
    }
}

impl<K: KeyType> Scan<K> {
    /// Returns the highest key first. The bounds of the range keep their meaning.
    pub fn reverse(mut self) -> Self {
        self.request.order = v1::Order::Descending as i32;
        self
    }

    /// Sets the largest number of rows in all, at least 1. By default all rows are returned.
    pub fn limit(mut self, rows: u64) -> Self {
        self.request.limit = Some(rows);
        self
    }

    /// Skips this many rows, in the order of the scan. Beyond the last row, the scan is empty. It is ignored with a
    /// [`page_token`](Self::page_token).
    ///
    /// An ordered keyspace finds the position without reading the rows before it. A hashed keyspace reads their keys, and
    /// refuses more than 10,000.
    pub fn offset(mut self, rows: u64) -> Self {
        self.request.offset = rows;
        self
    }

    /// Returns keys and versions without values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Sets the largest number of rows in a page. The default is 1,000. Pages never have more than 2,500 rows, because
    /// other requests wait while one is read. More than 10,000 is an error.
    pub fn page_rows(mut self, rows: u32) -> Self {
        self.request.page_rows = rows;
        self
    }

    /// Continues an earlier scan with the same range and options, from its [`Page::next`]. That works at any later time, and
    /// reads a new moment. Only the token of a [`snapshot`](Self::snapshot) has the old one.
    pub fn page_token(mut self, token: impl IntoBytes) -> Self {
        self.request.page_token = token.into_bytes();
        self
    }

    /// Leaves out partitions that cannot answer, and names their ranges in [`Page::missing`]. By default the scan
    /// fails.
    pub fn skip_unavailable(mut self) -> Self {
        self.request.on_partition_failure = v1::OnPartitionFailure::Skip as i32;
        self
    }

    /// Divides the scan into at most `parts` scans of about equally many partitions, for tasks that run at the same time.
    /// Together they return each row once, and one after the other they have the order of this scan. A scan of a hashed
    /// keyspace stays whole. Each part has a moment of its own, unless the scan has a [`snapshot`](Self::snapshot).
    ///
    /// ```no_run
    /// # async fn example(rows: meridian::client::Keyspace) -> Result<(), meridian::client::Error> {
    /// for part in rows.scan(..).split(8).await? {
    ///     tokio::spawn(async move { println!("{:?}", part.await.map(|rows| rows.len())) });
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the scan has a limit, an offset or a delimiter, if it is invalid, or if `parts` is 0.
    pub async fn split(self, parts: usize) -> Result<Vec<Self>, Error> {
        Ok(self.tokens_of_parts(parts).await?.into_iter().map(|token| self.again().page_token(token)).collect())
    }

    /// The same scan once more.
    #[doc(hidden)]
    pub fn again(&self) -> Self {
        Self {
            keyspace: self.keyspace.clone(),
            request: self.request.clone(),
            read: self.read.clone(),
            deadline: self.deadline,
        }
    }

    fn into_request(self) -> (Keyspace<K>, v1::ScanRequest, ReadChoice) {
        let request = v1::ScanRequest { keyspace: self.keyspace.name(), options: self.read.to_pb(), ..self.request };
        (self.keyspace, request, self.read)
    }

    /// The page tokens with which the scans of [`Self::split`] begin.
    #[doc(hidden)]
    pub async fn tokens_of_parts(&self, parts: usize) -> Result<Vec<Bytes>, Error> {
        let scan =
            v1::ScanRequest { keyspace: self.keyspace.name(), options: self.read.to_pb(), ..self.request.clone() };
        Ok(self.keyspace.client().router().split_scan(scan, parts, Instant::now() + self.deadline).await?)
    }

    /// Reads only the first page, or the one at the [`page_token`](Self::page_token). It asks only the partitions that have its
    /// rows, so use it for the "next page" of a web site.
    ///
    /// # Errors
    /// As of the scan itself.
    pub async fn page(self) -> Result<Page<K>, Error> {
        let deadline = self.deadline;
        let (keyspace, request, read) = self.into_request();
        let Answer::Scan(page) = keyspace.execute(Op::Scan(request), deadline).await? else {
            return Err(mismatched().into());
        };
        Page::of_pb(page, &read)
    }

    /// Returns the pages one after the other. The stream ends after an error.
    pub fn pages(self) -> impl Stream<Item = Result<Page<K>, Error>> + Send + Unpin + use<K> {
        let deadline = self.deadline;
        let (keyspace, request, read) = self.into_request();
        Box::pin(keyspace.client().router().iterate(request, deadline).map(move |page| Page::of_pb(page?, &read)))
    }

    /// Returns the rows one after the other. A long scan reads ahead. The stream ends after an error.
    pub fn rows(self) -> impl Stream<Item = Result<Row<K>, Error>> + Send + Unpin + use<K> {
        Box::pin(self.pages().map_ok(|page| stream::iter(page.rows).map(Ok)).try_flatten())
    }

    async fn run(self) -> Result<Vec<Row<K>>, Error> {
        match self.again().collect().await {
            Err(error) => self.restart_after(error).await,
            rows => rows,
        }
    }

    /// Reads all rows at a new moment, if `error` says that the nodes have forgotten the first one.
    #[doc(hidden)]
    pub async fn restart_after(self, mut error: Error) -> Result<Vec<Row<K>>, Error> {
        for _ in 0..SCAN_RESTARTS_MAX {
            if !may_restart(&self.request, error.as_inner()) {
                break;
            }
            error = match self.again().collect().await {
                Ok(rows) => return Ok(rows),
                Err(error) => error,
            };
        }
        Err(error)
    }

    async fn collect(self) -> Result<Vec<Row<K>>, Error> {
        self.pages()
            .try_fold(Vec::new(), |mut rows, mut page| async move {
                if rows.is_empty() {
                    return Ok(page.rows);
                }
                rows.append(&mut page.rows);
                Ok(rows)
            })
            .await
    }
}

impl Scan<RawKeys> {
    /// Returns only the rows of the range whose keys begin with `prefix`.
    pub fn prefix(mut self, prefix: impl IntoBytes) -> Self {
        self.request.prefix = empty::checked_prefix(prefix.into_bytes());
        self
    }

    /// Returns only the first row of each group, in the order of the scan. Keys are a group if they agree up to and with the
    /// first delimiter after the prefix. With [`keys_only`](Self::keys_only), each key ends after that delimiter. The limit
    /// counts groups. It excludes [`offset`](Self::offset).
    ///
    /// ```no_run
    /// # async fn example(rows: meridian::client::Keyspace) -> Result<(), meridian::client::Error> {
    /// let folders = rows.scan_prefix("photos/").delimiter("/").keys_only().await?;
    /// let latest_of_each = rows.scan_prefix("sensor/").delimiter("/").reverse().await?;
    /// # drop((folders, latest_of_each));
    /// # Ok(())
    /// # }
    /// ```
    pub fn delimiter(mut self, delimiter: impl IntoBytes) -> Self {
        self.request.delimiter = delimiter.into_bytes();
        self
    }
}

into_future!(Scan, Vec<Row<K>>);
