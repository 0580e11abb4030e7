//! The terms in which [`Op::facts`] describes an operation, and what follows from them.

use super::Op;
use crate::v1::{self, batch_item};
use bytes::Bytes;

/// The keyspace of requests that do not name one.
pub const KEYSPACE_DEFAULT: &str = "default";

/// As `ReadOptions.hold_for`: the partition keeps its history for some seconds.
pub const SHORT_HOLD: u64 = 1;

/// The keyspace that a request with this name is for.
#[inline]
#[must_use]
pub const fn keyspace_name(name: &str) -> &str {
    if name.is_empty() { KEYSPACE_DEFAULT } else { name }
}

/// What an operation does, and to which rows.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// Its name in metrics and traces.
    pub method: &'static str,
    /// The name of its keyspace. The rows of a transaction name their own.
    pub keyspace: &'a str,
    /// Whether it reads or writes.
    pub mode: Mode<'a>,
    /// The rows that it reads or writes.
    pub rows: Rows<'a>,
}

/// Whether an operation reads or writes.
#[derive(Clone, Copy, Debug)]
pub enum Mode<'a> {
    /// It changes nothing. The options say how fresh the answer must be.
    Read(&'a Option<v1::ReadOptions>),
    /// It can change rows. So it goes to the leader, in a session, and its errors have an outcome.
    Write,
}

pub(super) enum ModeMut<'a> {
    Read(&'a mut Option<v1::ReadOptions>),
    Write(&'a mut Option<v1::WriteSession>),
    Neither,
}

/// The rows of an operation.
#[derive(Clone, Copy, Debug)]
pub enum Rows<'a> {
    /// No rows. Any node answers it, for any user.
    None,
    /// The row with this key.
    One(&'a Bytes),
    /// The rows with these keys.
    Many(&'a [Bytes]),
    /// The rows of these writes.
    Items(&'a [v1::BatchItem]),
    /// The rows in the range whose keys have the prefix.
    Range(&'a Option<v1::KeyRange>, &'a [u8]),
    /// All rows of these keyspaces.
    Keyspaces(&'a [String]),
    /// The rows that a transaction checks, and those that it writes.
    Transaction(&'a v1::TransactRequest),
}

/// Keys that an operation reads or writes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Touch<'a> {
    /// The name of their keyspace.
    pub keyspace: &'a str,
    /// The keys.
    pub keys: Keys<'a>,
    /// Whether the operation needs the right to write them, which includes the right to read them.
    pub is_write: bool,
}

/// The keys of a [`Touch`].
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Keys<'a> {
    /// One key.
    One(&'a [u8]),
    /// The keys with this prefix that lie in the range, if there is one.
    Prefix(&'a [u8], Option<&'a v1::KeyRange>),
    /// The keys in this range. `None`: all keys.
    Range(Option<&'a v1::KeyRange>),
}

impl<'a> Keys<'a> {
    const fn of_range(range: Option<&'a v1::KeyRange>, prefix: &'a [u8]) -> Self {
        if prefix.is_empty() { Self::Range(range) } else { Self::Prefix(prefix, range) }
    }

    fn of_write(write: &'a v1::KeyedItem) -> Option<Self> {
        match &write.delete_range {
            Some(delete) => Some(Self::of_range(delete.range.as_ref(), &delete.prefix)),
            None => Some(Self::One(key_of_item(write.item.as_ref()?)?)),
        }
    }
}

impl Op {
    /// Whether it can change rows.
    #[inline]
    #[must_use]
    pub fn is_write(&self) -> bool {
        matches!(self.facts().mode, Mode::Write)
    }

    /// The name of its keyspace.
    #[inline]
    #[must_use]
    pub fn keyspace(&self) -> &str {
        self.facts().keyspace
    }

    /// The key, if the operation is for one row.
    #[inline]
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        if let Rows::One(key) = self.facts().rows { Some(key) } else { None }
    }

    /// The options, if it is a read that has some.
    #[inline]
    #[must_use]
    pub fn options(&self) -> Option<&v1::ReadOptions> {
        if let Mode::Read(options) = self.facts().mode { options.as_ref() } else { None }
    }

    /// Whether it is a get that enters or leaves a queue of its row: that of transactions, or that of a lock.
    #[inline]
    #[must_use]
    pub const fn reserves(&self) -> bool {
        matches!(self, Self::Get(v1::GetRequest { options: Some(options), .. }) if options.reserve_for != 0)
            || self.waits_for_lock()
    }

    /// Whether it is a get that enters or leaves the queue of a lock.
    #[inline]
    #[must_use]
    pub const fn waits_for_lock(&self) -> bool {
        matches!(self, Self::Get(v1::GetRequest { options: Some(options), .. }) if options.lock_waiter != 0)
    }

    /// The field with the options of a read.
    #[inline]
    pub fn options_mut(&mut self) -> Option<&mut Option<v1::ReadOptions>> {
        if let ModeMut::Read(options) = self.mode_mut() { Some(options) } else { None }
    }

    /// The field with the session of a write.
    #[inline]
    pub fn session_mut(&mut self) -> Option<&mut Option<v1::WriteSession>> {
        if let ModeMut::Write(session) = self.mode_mut() { Some(session) } else { None }
    }

    /// The leases to which it ties rows. One can come several times.
    pub fn leases(&self) -> impl Iterator<Item = u64> {
        let (own, items, writes): (_, &[v1::BatchItem], &[v1::KeyedItem]) = match self {
            Self::Put(put) => (put.lease, &[], &[]),
            Self::Write(batch) => (0, &batch.items, &[]),
            Self::Transact(transact) => (0, &[], &transact.request.writes),
            _ => (0, &[], &[]),
        };
        let items = items.iter().chain(writes.iter().filter_map(|write| write.item.as_ref()));
        let of_items = items.map(|item| if let Some(batch_item::Op::Put(put)) = &item.op { put.lease } else { 0 });
        [own].into_iter().chain(of_items).filter(|lease| *lease != 0)
    }

    /// The first keys that the operation touches and for which `is_wanted` is true.
    ///
    /// `is_routed`: the request names its partition. The replica then reads the rows of a transaction without writes in its
    /// own keyspace. So does this function. Empty items touch nothing: the replica refuses them.
    pub fn find_touch(&self, is_routed: bool, is_wanted: impl Fn(&Touch<'_>) -> bool) -> Option<Touch<'_>> {
        let (Facts { keyspace, rows, .. }, is_write) = (self.facts(), self.is_write());
        let wanted = |keyspace, keys, is_write| Some(Touch { keyspace, keys, is_write }).filter(&is_wanted);
        // A reservation delays writers.
        let own = |keys| wanted(keyspace, keys, is_write || self.reserves());
        match rows {
            Rows::None => None,
            Rows::One(key) => own(Keys::One(key)),
            Rows::Many(keys) => keys.iter().find_map(|key| own(Keys::One(key))),
            Rows::Items(items) => items.iter().find_map(|item| own(Keys::One(key_of_item(item)?))),
            Rows::Range(range, prefix) => own(Keys::of_range(range.as_ref(), prefix)),
            Rows::Keyspaces(names) => {
                names.iter().find_map(|name| wanted(keyspace_name(name), Keys::Range(None), is_write))
            }
            Rows::Transaction(v1::TransactRequest { checks, ranges, writes, session: _ }) => {
                let checks = checks.iter().map(|check| (&check.keyspace, Keys::One(&check.key), false));
                let ranges = ranges.iter().map(|check| {
                    (&check.keyspace, Keys::Range(check.part.as_ref().and_then(|part| part.range.as_ref())), false)
                });
                let writes = writes.iter().filter_map(|write| Some((&write.keyspace, Keys::of_write(write)?, true)));
                checks.chain(ranges).chain(writes).find_map(|(named, keys, is_write)| {
                    wanted(if is_routed && !self.is_write() { keyspace } else { keyspace_name(named) }, keys, is_write)
                })
            }
        }
    }
}

/// The keyspace that one write of a batch or a transaction names itself, if any.
#[must_use]
pub fn keyspace_of_item(item: &v1::BatchItem) -> Option<&str> {
    let name = match item.op.as_ref()? {
        batch_item::Op::Put(put) => &put.keyspace,
        batch_item::Op::Delete(delete) => &delete.keyspace,
        batch_item::Op::CompareAndSet(cas) => &cas.keyspace,
        batch_item::Op::Increment(increment) => &increment.keyspace,
    };
    (!name.is_empty()).then_some(name)
}

/// The key of one write of a batch or a transaction. `None`: the item is empty.
#[inline]
#[must_use]
pub fn key_of_item(item: &v1::BatchItem) -> Option<&Bytes> {
    Some(match item.op.as_ref()? {
        batch_item::Op::Put(put) => &put.key,
        batch_item::Op::Delete(delete) => &delete.key,
        batch_item::Op::CompareAndSet(cas) => &cas.key,
        batch_item::Op::Increment(increment) => &increment.key,
    })
}

/// The keyspace that the item or the range of a transaction's write names itself, if any.
#[must_use]
pub fn keyspace_within(write: &v1::KeyedItem) -> Option<&str> {
    match &write.delete_range {
        Some(delete) => Some(&*delete.keyspace).filter(|name| !name.is_empty()),
        None => keyspace_of_item(write.item.as_ref()?),
    }
}

/// The ranges that a transaction deletes.
pub fn deletions_of(transaction: &v1::TransactRequest) -> impl Iterator<Item = &v1::DeleteRangeRequest> {
    transaction.writes.iter().filter_map(|write| write.delete_range.as_deref())
}
