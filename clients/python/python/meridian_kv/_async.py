"""The classes for event loops. generate.py makes the blocking ones in _sync.py from this file."""

from __future__ import annotations

import sys
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from datetime import timedelta
from os import PathLike
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Literal, SupportsIndex, TypeAlias, TypeVar

from . import messages
from ._bodies import check_body, check_result
from ._core import Batch as _Batch
from ._core import Core as _Core
from ._core import Lease as _Lease
from ._core import Lock as _Lock
from ._core import Mirror as _Mirror
from ._core import Row, Rows, Run, Runs, Session, Written
from ._core import admin as _admin
from ._entering import enterable
from ._errors import LeaseDroppedWarning, LockDroppedWarning, MeridianError, RequirementFailedError, waiting_for_changes
from ._greenlets import note_holder, refuse_deadlock
from ._keeping import Origin
from ._results import BatchWritten, Event, Expiry, Page
from ._time import Moment, version_of

if TYPE_CHECKING:
    from typing import Self

#: The type of the keys that a keyspace returns: `bytes`, or `int` for a keyspace of integers.
K = TypeVar("K", bytes, int)
T = TypeVar("T")
#: What can be given as a value. Text is encoded as UTF-8.
Value: TypeAlias = "bytes | bytearray | memoryview | str"
#: What can be given as a key: an integer, also one of numpy, in a keyspace of integers; else bytes or text.
Key: TypeAlias = "Value | SupportsIndex"
#: A time in seconds.
Seconds: TypeAlias = "float | timedelta"
#: How fresh a read must be.
Consistency: TypeAlias = Literal["linearizable", "lease", "eventual"]


class AsyncClient:
    """A connection to a Meridian cluster.

    >>> async with AsyncClient("127.0.0.1:7170") as client:
    ...     users = client.keyspace("default")
    ...     await users.put("anna", "1987")
    ...     row = await users.get("anna")

    Make one client for the whole program. It learns all nodes of the cluster, sends each request to a node that can
    serve it, and repeats requests that failed because a node was lost. Threads can share it.

    It connects when it is first used, and in a forked process anew.

    Args:
        addresses: The address of at least one node, as `host:port`. Name several in case a node is down.
        deadline: How long an operation may take, in seconds; 5 by default. That includes connecting.
        connect_deadline: How long to wait for a first node to answer; 5 seconds by default. If it is longer, operations
            wait that long only if neither they nor the client were given a `deadline`.
        refused_deadline: Gives up sooner if every address refuses connections.
        ca_file: Encrypts all connections. The file has the certificate of the CA of the nodes: `ca.crt`.
        ca_pem: The content of that file, instead of `ca_file`.
        tls_dir: A folder with `tls.crt`, `tls.key` and `ca.crt`. Only administrators need a node certificate.
        tls_name: The name in all node certificates, if it is not `node.meridian`.
        token: Proves who this program is. It is only sent over encrypted connections, and to this machine.
        token_file: A file with the token. It is read again for each new connection, and when the cluster refuses the token.
        token_callback: A plain function that returns the token. It is called on another thread when the client connects, and
            when the cluster refuses the token. It may block for up to 10 seconds.
        cluster_id: The id of the cluster to use, as `meridian cluster status` shows it. By default, it is that of the
            first node that answers. Nodes of other clusters get no request.
    """

    def __init__(
        self,
        addresses: str | Iterable[str],
        *,
        deadline: Seconds | None = None,
        connect_deadline: Seconds | None = None,
        refused_deadline: Seconds | None = None,
        ca_file: str | PathLike[str] | None = None,
        ca_pem: str | bytes | None = None,
        tls_dir: str | PathLike[str] | None = None,
        tls_name: str | None = None,
        token: str | None = None,
        token_file: str | PathLike[str] | None = None,
        token_callback: Callable[[], str] | None = None,
        cluster_id: str | None = None,
    ) -> None:
        if isinstance(addresses, str):
            addresses = addresses.split(",")
        if token_callback is not None and not callable(token_callback):
            raise TypeError("token_callback must be a function that returns the token")
        deadlines = (deadline, connect_deadline, refused_deadline)
        settings = (*deadlines, ca_file, ca_pem, tls_dir, tls_name, token, token_file, token_callback)
        self._core = _Core(list(addresses), settings, cluster_id, is_async=True)

    async def connect(self) -> None:
        """Connects now, if the client is not connected yet: waits until one of the nodes has answered.

        Raises:
            UnreachableError: No node answered in time. The message has the cause at each address.
            InvalidFieldError: An address, a file or the token cannot be used.
            UnauthenticatedError: The cluster needs another token.
            ClusterMismatchError: Only nodes of other clusters answered.
        """
        await self._core.connect()

    async def cluster_id(self) -> str | None:
        """Connects, and returns the id of the client's cluster. `None`: the nodes have not formed a cluster yet."""
        found: str | None = await self._core.cluster_id()
        return found

    async def close(self) -> None:
        """Ends all calls and connections. The client cannot be used afterwards.

        Releases that have begun go on for up to half a second. Locks that are still held end with their leases.
        In that time the cluster is also told to forget the answers to the latest writes.
        """
        self._core.close()

    async def __aenter__(self) -> Self:
        await self.connect()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def keyspace(self, name: str = "default") -> AsyncKeyspace[bytes]:
        """Opens a keyspace whose keys are bytes or text. Every cluster has one named `default`.

        This sends nothing and does not create the keyspace: `client.admin.create_keyspace()` does.
        """
        return AsyncKeyspace(Rows(self._core, name, False), name)

    def integer_keyspace(self, name: str) -> AsyncKeyspace[int]:
        """Opens a keyspace whose keys are integers from 0 up to its `max`, which is excluded.

        Operations raise `KeyOutOfDomainError` if its keys are bytes.
        """
        return AsyncKeyspace(Rows(self._core, name, True), name)

    async def snapshot(self, keyspace: str = "default", *more: str) -> int:
        """Returns a moment at which all rows of these keyspaces can be read for five minutes: pass it to reads as `at`.

        It has every write that was acknowledged before, and each transaction whole or not at all.
        """
        return await self._core.snapshot([keyspace, *more])

    async def mirror(self, watch: AsyncWatch[K]) -> AsyncMirror[K]:
        """Reads the rows of a watch into memory, and keeps them up to date. Of its options, only `keys_only` counts.

        >>> config = await client.mirror(rows.watch_prefix("config/"))
        >>> config.get("config/colour")
        """
        with waiting_for_changes():
            return AsyncMirror(await _Mirror.open(watch._rows, watch._options), watch._rows)

    def session(self) -> Session:
        """Begins a session, so that reads see earlier writes. See `Session`."""
        return Session()

    async def transaction(
        self, body: Callable[[AsyncTransaction], Awaitable[T]], *, deadline: Seconds | None = None
    ) -> T:
        """Calls `body` and applies all its writes together, or none. Returns what `body` returns.

        >>> async def buy(t):
        ...     stock = await t.get(rows, "stock")
        ...     t.put(rows, "stock", str(int(stock.text) - 1))
        >>> await client.transaction(buy)

        If a row that `body` has read changes before the end, the writes are dropped and `body` is called again, until
        the deadline. So it must not have other effects. If it raises an exception, nothing is written.

        The rows can lie in any partitions and keyspaces.

        Raises:
            TransactionConflictError: Rows kept changing until the deadline.
            RowLockedError: Another transaction kept a row locked until the deadline.
            ClusterMismatchError: `body` has used a keyspace or a lock of another cluster. Nothing is written, even if
                `body` catches this.
            TypeError: `body` is a generator, or a coroutine that this client would not await.
        """
        check_body(body, is_async=True)
        runs = Runs(self._core, deadline)
        run = await runs.next(False)
        while True:
            transaction = AsyncTransaction(run)
            try:
                result = await body(transaction)
                check_result(result, transaction)
            except Exception:
                run = await runs.next(False)
                if run is None:
                    raise
                # A row that `body` had read has changed, and that may be why it has failed.
            else:
                run = await runs.next(True)
                if run is None:
                    return result

    @enterable
    async def lease(self, ttl: Seconds) -> AsyncLease:
        """Grants a lease: rows that are written with it are removed when this program ends, or reaches the cluster no more.

        >>> async with client.lease(10) as lease:
        ...     await services.put("web/1", "10.0.0.1:80", lease=lease)
        ...     await serve()

        Args:
            ttl: How long the lease lasts without being renewed, from a second to a day. The client renews it in the
                background after each third of this time.
        """
        return AsyncLease(await _Lease.grant(self._core, ttl), self._core)

    @enterable
    async def lock(
        self, name: Value, lease: AsyncLease, *, holder: Value = "", within: Seconds | None = None
    ) -> AsyncLock:
        """Takes the lock `name` in the keyspace `default`. Waits while another program holds it.

        Waiters are served in the order in which they came.

        >>> async with client.lock("nightly-report", lease):
        ...     pass  # only one program at a time is here

        Args:
            name: The key of the lock's row.
            lease: The lock is released at the latest when this lease ends.
            holder: Says who has the lock. Others see it as the beginning of the row's value.
            within: Gives up after this time; by default only when the lease has ended.

        Raises:
            DeadlineExceededError: Another program still holds the lock. The message names the holder.
        """
        return await self.keyspace().lock(name, lease, holder=holder, within=within)

    async def try_lock(self, name: Value, lease: AsyncLease, *, holder: Value = "") -> AsyncLock | None:
        """Takes the lock `name` in the keyspace `default` if it is free now. Returns `None` if another program holds it.

        >>> if lock := await client.try_lock("nightly-report", lease):
        ...     async with lock:
        ...         pass

        Keep the result in a variable: a lock is released when nothing refers to it.
        """
        return await self.keyspace().try_lock(name, lease, holder=holder)

    @property
    def admin(self) -> AsyncAdmin:
        """Commands that manage the cluster."""
        return AsyncAdmin(self._core)


class AsyncKeyspace(Generic[K]):
    """A keyspace: a named collection of rows in the order of their keys. `client.keyspace(name)` opens one.

    Keys and values can be given as `bytes` or `str`, and are returned as `bytes`. A keyspace that was opened with
    `client.integer_keyspace(name)` has keys of type `int`.

    All reads accept these arguments. Without them, a read sees every write that was acknowledged before it began.

    * `consistency`: `"linearizable"` (the default), `"lease"` or `"eventual"`.
    * `max_staleness`: accepts an answer that misses writes of the last so many seconds.
    * `session`: reads at least what this `Session` has seen, from any replica.
    * `at`: reads the rows as they were at a `datetime`, a `timedelta` ago, at a version, or in `client.snapshot()`.
    * `or_degrade`: accepts an eventual answer if the chosen consistency cannot be reached.
    * `deadline`: how long the operation may take, in seconds. For scans: each page.

    At the strong levels, a count, a page of a scan and a `get_many` each show one moment. These reads also accept:

    * `snapshot`: the whole read shows one moment, or it fails. That includes all pages of a scan, within five minutes.
    * `separate_moments`: reads each partition at a moment of its own. That saves a round trip, but the result can miss a row
      that moves, or have it twice.

    All writes accept `session`, which will see the write, and `deadline`. A write has at most one condition: `if_absent`,
    `if_present`, `if_version` or `if_value`. If it is not met, nothing changes and `Written.applied` is false. So is the
    result itself in an `if`.
    """

    def __init__(self, rows: Rows, name: str) -> None:
        self._rows = rows
        #: The name of the keyspace.
        self.name = name

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r})"

    async def get(
        self,
        key: Key,
        *,
        consistency: Consistency | None = None,
        max_staleness: Seconds | None = None,
        session: Session | None = None,
        at: Moment | None = None,
        or_degrade: bool = False,
        confirm_absent: bool | None = None,
        deadline: Seconds | None = None,
    ) -> Row[K] | None:
        """Reads one row; `None` if there is none with this key.

        An eventual read that finds nothing asks the leader or other replicas before it says so, unless
        `confirm_absent` is false.
        """
        options = (consistency, max_staleness, session, or_degrade, deadline, version_of(at))
        return await self._rows.get(key, options, confirm_absent)

    async def get_with_info(
        self,
        key: Key,
        *,
        consistency: Consistency | None = None,
        max_staleness: Seconds | None = None,
        session: Session | None = None,
        at: Moment | None = None,
        or_degrade: bool = False,
        confirm_absent: bool | None = None,
        deadline: Seconds | None = None,
    ) -> tuple[Row[K] | None, messages.ReadInfo]:
        """Reads one row, and also returns which replica answered and how fresh the answer is."""
        options = (consistency, max_staleness, session, or_degrade, deadline, version_of(at))
        return await self._rows.get_with_info(key, options, confirm_absent)

    async def get_with_expiry(
        self,
        key: Key,
        *,
        consistency: Consistency | None = None,
        max_staleness: Seconds | None = None,
        session: Session | None = None,
        at: Moment | None = None,
        or_degrade: bool = False,
        confirm_absent: bool | None = None,
        deadline: Seconds | None = None,
    ) -> tuple[Row[K], Expiry] | None:
        """Reads one row, and also returns when it expires."""
        options = (consistency, max_staleness, session, or_degrade, deadline, version_of(at))
        found = await self._rows.get_with_expiry(key, options, confirm_absent)
        return found and (found[0], Expiry._of(*found[1]))

    async def get_many(
        self,
        keys: Iterable[Key],
        *,
        consistency: Consistency | None = None,
        max_staleness: Seconds | None = None,
        session: Session | None = None,
        at: Moment | None = None,
        or_degrade: bool = False,
        snapshot: bool = False,
        separate_moments: bool = False,
        deadline: Seconds | None = None,
    ) -> list[Row[K] | None]:
        """Reads many rows. The answer has one item for each key, in the order of the keys.

        A linearizable or lease read shows one moment. Beyond 1,000 keys, that needs the right to read all rows from the
        lowest key to the highest.
        """
        options = (consistency, max_staleness, session, or_degrade, deadline, version_of(at))
        return await self._rows.get_many(keys, (options, snapshot, separate_moments))

    async def get_many_with_info(
        self,
        keys: Iterable[Key],
        *,
        consistency: Consistency | None = None,
        max_staleness: Seconds | None = None,
        session: Session | None = None,
        at: Moment | None = None,
        or_degrade: bool = False,
        snapshot: bool = False,
        separate_moments: bool = False,
        deadline: Seconds | None = None,
    ) -> tuple[list[Row[K] | None], list[messages.ReadInfo]]:
        """Reads many rows, and also returns how each was read. They show one moment if each `ReadInfo` has `one_moment`."""
        options = (consistency, max_staleness, session, or_degrade, deadline, version_of(at))
        return await self._rows.get_many_with_info(keys, (options, snapshot, separate_moments))

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        if_value: Value | None = None,
        ttl: Seconds | None = None,
        lease: AsyncLease | None = None,
        return_previous: bool = False,
        session: Session | None = None,
        deadline: Seconds | None = None,
    ) -> Written[K]:
        """Sets the value of a row, and creates the row if there is none.

        >>> written = await rows.put("job/1", "mine", if_absent=True)
        >>> written.applied  # False: another process has this job
        True

        With `ttl`, the row is removed after this time, and with `lease`, when the lease ends. A later put without them
        makes the row stay.
        """
        condition, expiry = (if_absent, if_present, if_version, if_value), (ttl, lease and lease._used())
        return await self._rows.put(key, value, condition, expiry, return_previous, (session, deadline))

    async def touch(
        self,
        key: Key,
        *,
        ttl: Seconds | None = None,
        lease: AsyncLease | None = None,
        if_version: int | None = None,
        if_value: Value | None = None,
        session: Session | None = None,
        deadline: Seconds | None = None,
    ) -> Written[K]:
        """Gives a row a new end: after `ttl`, or with `lease`. Its value and version stay, and watches see no change.

        >>> written = await sessions.touch("anna", ttl=1800)
        >>> written.applied  # False: there is no such row
        True
        """
        condition, expiry = (False, False, if_version, if_value), (ttl, lease and lease._used())
        return await self._rows.touch(key, condition, expiry, (session, deadline))

    async def delete(
        self,
        key: Key,
        *,
        if_present: bool = False,
        if_version: int | None = None,
        if_value: Value | None = None,
        must_exist: bool = False,
        return_previous: bool = False,
        session: Session | None = None,
        deadline: Seconds | None = None,
    ) -> Written[K]:
        """Deletes a row. `Written.existed` says whether there was one.

        Raises:
            NotFoundError: There is no such row, and `must_exist` is set.
        """
        condition = (False, if_present, if_version, if_value)
        return await self._rows.delete(key, condition, must_exist, return_previous, (session, deadline))

    async def compare_and_set(
        self,
        key: Key,
        expected: Value | None,
        value: Value,
        *,
        return_previous: bool = False,
        session: Session | None = None,
        deadline: Seconds | None = None,
    ) -> Written[K]:
        """Sets the value of a row if it is `expected`. `None` means that there must be no row.

        >>> written = await rows.compare_and_set("state", "open", "closed")
        """
        return await self._rows.compare_and_set(key, expected, value, return_previous, (session, deadline))

    async def compare_and_delete(
        self,
        key: Key,
        expected: Value,
        *,
        return_previous: bool = False,
        session: Session | None = None,
        deadline: Seconds | None = None,
    ) -> Written[K]:
        """Deletes a row if its value is `expected`."""
        return await self._rows.compare_and_set(key, expected, None, return_previous, (session, deadline))

    async def increment(
        self,
        key: Key,
        delta: int = 1,
        *,
        ttl: Seconds | None = None,
        return_previous: bool = False,
        session: Session | None = None,
        deadline: Seconds | None = None,
    ) -> Written[K]:
        """Adds to a counter; `Written.number` is its new value. Without a row, the counter begins at 0.

        The value of the row is the number as decimal text. With `ttl`, a counter that does not expire yet is removed after
        this time. So the first increment starts its time.
        """
        return await self._rows.increment(key, delta, ttl, return_previous, (session, deadline))

    def batch(self) -> AsyncBatch[K]:
        """Begins a batch of writes, which are sent together."""
        return AsyncBatch(self._rows)

    async def delete_range(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        include_start: bool = True,
        include_end: bool = False,
        all: bool = False,
        each_partition: bool = False,
        session: Session | None = None,
        deadline: Seconds | None = None,
    ) -> int:
        """Deletes all rows from `start` up to `end` at one moment, and returns their number.

        `None` leaves an end open. To delete all rows, call `delete_range(all=True)`.

        The range can lie in up to 1,000 partitions. With `each_partition`, it can lie in any number, and each deletes
        by itself. Readers can then see a part of the range, and an error can leave a part.
        """
        range_ = (self._deleted_from(start, end, all), end, include_start, include_end)
        return await self._rows.delete_range(range_, each_partition, (session, deadline))

    async def delete_prefix(
        self,
        prefix: Value,
        *,
        each_partition: bool = False,
        session: Session | None = None,
        deadline: Seconds | None = None,
    ) -> int:
        """Deletes all rows whose keys begin with `prefix`, as `delete_range` does.

        An empty prefix is refused, because it is often a mistake. `delete_range(all=True)` deletes all rows.
        """
        start, end = self._deleted_prefix(prefix)
        return await self.delete_range(start, end, each_partition=each_partition, session=session, deadline=deadline)

    @staticmethod
    def _deleted_from(start: Key | None, end: Key | None, all: bool) -> Key | None:
        """The start of a deletion. One of all rows needs `all`."""
        if end is not None or start not in (None, "", b""):
            return start
        if not all:
            raise ValueError("the range has all keys; to delete all rows, use delete_range(all=True)")
        return None

    def _deleted_prefix(self, prefix: Value) -> tuple[bytes, bytes | None]:
        start, end = self._rows.range_of_prefix(prefix)
        if not start:
            raise ValueError("prefix is empty; to delete all rows, use delete_range(all=True)")
        return start, end

    async def count_prefix(
        self,
        prefix: Value,
        *,
        start: Value | None = None,
        end: Value | None = None,
        include_start: bool = True,
        include_end: bool = False,
        consistency: Consistency | None = None,
        max_staleness: Seconds | None = None,
        session: Session | None = None,
        at: Moment | None = None,
        or_degrade: bool = False,
        snapshot: bool = False,
        separate_moments: bool = False,
        deadline: Seconds | None = None,
    ) -> int:
        """Counts the rows whose keys begin with `prefix`. With `start` or `end`, counts only those in this range."""
        options = (consistency, max_staleness, session, or_degrade, deadline, version_of(at))
        range_ = (start, end, include_start, include_end)
        return await self._rows.count_prefix(prefix, range_, (options, snapshot, separate_moments))

    async def count(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        include_start: bool = True,
        include_end: bool = False,
        consistency: Consistency | None = None,
        max_staleness: Seconds | None = None,
        session: Session | None = None,
        at: Moment | None = None,
        or_degrade: bool = False,
        snapshot: bool = False,
        separate_moments: bool = False,
        deadline: Seconds | None = None,
    ) -> int:
        """Counts the rows from `start` up to `end`. Without them, counts all rows."""
        options = (consistency, max_staleness, session, or_degrade, deadline, version_of(at))
        return await self._rows.count((start, end, include_start, include_end), (options, snapshot, separate_moments))

    async def count_with_info(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        include_start: bool = True,
        include_end: bool = False,
        consistency: Consistency | None = None,
        max_staleness: Seconds | None = None,
        session: Session | None = None,
        at: Moment | None = None,
        or_degrade: bool = False,
        snapshot: bool = False,
        separate_moments: bool = False,
        deadline: Seconds | None = None,
    ) -> tuple[int, list[messages.ReadInfo]]:
        """Counts rows, and also returns how each partition was read. That was one moment if each has `one_moment`."""
        options = (consistency, max_staleness, session, or_degrade, deadline, version_of(at))
        range_ = (start, end, include_start, include_end)
        return await self._rows.count_with_info(range_, (options, snapshot, separate_moments))

    def scan(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        include_start: bool = True,
        include_end: bool = False,
        reverse: bool = False,
        limit: int | None = None,
        offset: int = 0,
        delimiter: Value | None = None,
        keys_only: bool = False,
        page_rows: int | None = None,
        page_token: bytes | None = None,
        skip_unavailable: bool = False,
        consistency: Consistency | None = None,
        max_staleness: Seconds | None = None,
        session: Session | None = None,
        at: Moment | None = None,
        or_degrade: bool = False,
        snapshot: bool = False,
        separate_moments: bool = False,
        deadline: Seconds | None = None,
    ) -> AsyncScan[K]:
        """Reads the rows from `start` up to `end`, in the order of their keys. Without them, reads all rows.

        >>> async for row in rows.scan("a", "m"):
        ...     print(row.key, row.value)

        Args:
            include_start: Whether a row with the key `start` belongs to the range.
            include_end: Whether a row with the key `end` belongs to the range.
            reverse: Returns the highest key first. `start` and `end` keep their meaning.
            limit: The largest number of rows.
            offset: Skips this number of rows in the order of the scan, unless there is a `page_token`. The nodes do not read
                them, except in a hashed keyspace, where the most is 10,000.
            delimiter: Returns only the first row of each group, in the order of the scan. Keys that agree up to the first
                delimiter after the prefix are a group. With `keys_only`, a key ends after that delimiter, as the name of a
                folder. It excludes `offset`.
            keys_only: Returns keys and versions without values.
            page_rows: The largest number of rows that are fetched at once; 1,000 by default.
            page_token: Continues an earlier scan with the same arguments, from its `Page.next`.
            skip_unavailable: Leaves out partitions that cannot answer, and names their ranges in `Page.missing`.
        """
        range_ = (start, end, include_start, include_end)
        scan = (range_, None, reverse, limit, keys_only, page_rows, page_token, skip_unavailable, offset, delimiter)
        options = (consistency, max_staleness, session, or_degrade, deadline, version_of(at))
        return AsyncScan(self._rows, scan, (options, snapshot, separate_moments))

    def scan_prefix(
        self,
        prefix: Value,
        *,
        start: Value | None = None,
        end: Value | None = None,
        include_start: bool = True,
        include_end: bool = False,
        reverse: bool = False,
        limit: int | None = None,
        offset: int = 0,
        delimiter: Value | None = None,
        keys_only: bool = False,
        page_rows: int | None = None,
        page_token: bytes | None = None,
        skip_unavailable: bool = False,
        consistency: Consistency | None = None,
        max_staleness: Seconds | None = None,
        session: Session | None = None,
        at: Moment | None = None,
        or_degrade: bool = False,
        snapshot: bool = False,
        separate_moments: bool = False,
        deadline: Seconds | None = None,
    ) -> AsyncScan[K]:
        """Reads the rows whose keys begin with `prefix`. The arguments are those of `scan`, so `start` and `end` narrow it."""
        range_ = (start, end, include_start, include_end)
        scan = (range_, prefix, reverse, limit, keys_only, page_rows, page_token, skip_unavailable, offset, delimiter)
        options = (consistency, max_staleness, session, or_degrade, deadline, version_of(at))
        return AsyncScan(self._rows, scan, (options, snapshot, separate_moments))

    def watch(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        include_start: bool = True,
        include_end: bool = False,
        token: bytes | None = None,
        previous: bool = False,
        keys_only: bool = False,
        ordered: bool = False,
        unordered: bool = False,
    ) -> AsyncWatch[K]:
        """Follows the rows from `start` up to `end`: returns each change as it happens. Without them, follows all rows.

        >>> async for event in rows.watch("a", "m"):
        ...     print(event.key, event.value)

        To follow a single row, use `rows.watch(key, key, include_end=True)`.

        Args:
            include_start: Whether a row with the key `start` belongs to the range.
            include_end: Whether a row with the key `end` belongs to the range.
            token: Continues after the events of an earlier watch of this range, from its `token`.
            previous: Returns the row before each change, too.
            keys_only: Returns keys and versions without values.
            ordered: Returns the first event of a transaction only when all its events have arrived, however many they
                are. Without it, that holds up to 8 MiB.
            unordered: Returns the changes of each partition as they come, and not in the order of their versions. Events
                then also come while another partition has no quorum, and those of a transaction can come apart.
        """
        range_ = (start, end, include_start, include_end)
        return AsyncWatch(self._rows, (range_, None, token, previous, keys_only, ordered, unordered))

    def watch_prefix(
        self,
        prefix: Value,
        *,
        token: bytes | None = None,
        previous: bool = False,
        keys_only: bool = False,
        ordered: bool = False,
        unordered: bool = False,
    ) -> AsyncWatch[K]:
        """Follows the rows whose keys begin with `prefix`. The arguments are those of `watch`."""
        range_ = (None, None, True, False)
        return AsyncWatch(self._rows, (range_, prefix, token, previous, keys_only, ordered, unordered))

    @enterable
    async def lock(
        self, key: Key, lease: AsyncLease, *, holder: Value = "", within: Seconds | None = None
    ) -> AsyncLock:
        """Takes a lock: writes a row with this key as soon as there is none. The arguments are those of `client.lock`."""
        if within is None:
            refuse_deadlock(self._rows, key, is_async=True)
        # A lock can be lost while its answer waits for a busy program.
        while not (taken := await _Lock.take(self._rows, key, lease._lease, holder, within)).is_held:
            del taken
            within = None if within is None else 0
        return AsyncLock(taken, self._rows)

    async def try_lock(self, key: Key, lease: AsyncLease, *, holder: Value = "") -> AsyncLock | None:
        """Takes a lock if it is free now, as `client.try_lock` does."""
        taken = await _Lock.try_take(self._rows, key, lease._lease, holder)
        return AsyncLock(taken, self._rows) if taken and taken.is_held else None


class AsyncScan(Generic[K]):
    """The rows of a range. `keyspace.scan()` and `keyspace.scan_prefix()` make it; nothing is sent before it is used.

    To iterate over it fetches the rows page by page. `all()` fetches them at once, and `pages()` returns whole pages.
    Each loop reads the range anew.

    At a strong level, all pages of a loop show one moment, however slow it is. `page()` reads a single page by itself.
    """

    def __init__(self, rows: Rows, scan: tuple[Any, ...], options: tuple[Any, ...]) -> None:
        self._rows, self._scan, self._options = rows, scan, options

    async def __aiter__(self) -> AsyncIterator[Row[K]]:
        async for page in self.pages():
            for row in page.rows:
                yield row

    async def all(self) -> list[Row[K]]:
        """Returns all rows as a list."""
        return await self._rows.scan(self._scan, self._options)

    async def page(self) -> Page[K]:
        """Returns only the first page, or the one at `page_token`. Use it for the "next page" of a web site."""
        return Page(*await self._rows.page(self._scan, self._options))

    async def pages(self) -> AsyncIterator[Page[K]]:
        """Returns the pages one after the other, with facts about the replicas that answered."""
        pages = self._rows.pages(self._scan, self._options)
        while (page := await pages.next()) is not None:
            yield Page(*page)

    async def split(self, parts: int) -> list[AsyncScan[K]]:
        """Divides the scan into at most `parts` scans of about equally many partitions, which can run at the same time.

        Each has a moment of its own, unless the scan has `snapshot`.
        Together they return each row once. A scan of a hashed keyspace stays whole. One with a `limit`, an `offset` or a
        `delimiter` is refused.
        """
        tokens = await self._rows.split(self._scan, self._options, parts)
        return [AsyncScan(self._rows, (*self._scan[:6], token, *self._scan[7:]), self._options) for token in tokens]


class AsyncWatch(Generic[K]):
    """The changes of some rows, as an iterator that only `close` ends. `keyspace.watch()` and `watch_prefix()` make it.

    For each key the events are in order, and none is missing or comes twice, whatever happens to partitions and nodes.
    Short outages only delay them. After an error, you may go on: the watch continues at the same place.

    Raises:
        HistoryCompactedError: The changes since the token are no longer known. Read the rows again, and watch them
            without a token.
    """

    def __init__(self, rows: Rows, watch: tuple[Any, ...]) -> None:
        self._changes = rows.watch(watch)
        self._rows, self._options = rows, watch

    async def begin(self) -> None:
        """Begins now, and waits until the watch misses no more change. Otherwise the first event begins it.

        To keep a copy of some rows, use `client.mirror`.
        """
        with waiting_for_changes():
            await self._changes.begin()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event[K]:
        while (event := self._changes.take()) is None:
            if self._changes.is_closed:
                raise StopAsyncIteration
            with waiting_for_changes():
                await self._changes.ready(None)
        return Event(*event)

    async def next(self, timeout: Seconds) -> Event[K] | None:
        """Returns the next event, or `None` if there was none in this time."""
        if (event := self._changes.take()) is None:
            with waiting_for_changes():
                await self._changes.ready(timeout)
            event = self._changes.take()
        return event and Event(*event)

    async def next_group(self, timeout: Seconds | None = None) -> list[Event[K]]:
        """Returns the next event and those behind it with the same version; an empty list if there was none in this time.

        Without `unordered`, these are all changes that a transaction has made to the watched rows; rarely, those of several
        transactions.
        """
        if not (group := self._changes.take_group()):
            with waiting_for_changes():
                await self._changes.group_ready(timeout)
            group = self._changes.take_group()
        return [Event(*event) for event in group]

    @property
    def token(self) -> bytes | None:
        """Where to continue after the last event, for the argument `token` of `watch`. `None` until the watch has begun.

        Store it together with the effect of the events. Then each takes effect once, also if the program is stopped.
        """
        return self._changes.token

    def close(self) -> None:
        """Stops following the rows. Loops over the watch end, and calls that wait return without an event.

        Later calls raise `RuntimeError`, but `token` stays.
        """
        self._changes.close()


class AsyncMirror(Generic[K]):
    """A copy of some rows in memory that stays up to date. `client.mirror()` makes it. To read it sends no request.

    It always has the rows of one moment, with each transaction whole or not at all, and this moment only moves on. While the
    cluster does not answer, it keeps the rows that it has. It ends with `close`, with its client, or when nobody refers to it.
    """

    def __init__(self, mirror: _Mirror, rows: Rows) -> None:
        self._mirror, self._rows = mirror, rows

    def get(self, key: Key) -> Row[K] | None:
        """Returns the row with this key, or `None`."""
        return self._mirror.get(key)

    def rows(self) -> list[Row[K]]:
        """Returns all rows as they were at one moment, in the order of their keys."""
        return self._mirror.rows()

    def __len__(self) -> int:
        return self._mirror.count()

    @property
    def version(self) -> int:
        """A moment at which the rows were as in the copy. It stands still while they do not change."""
        return self._mirror.version

    @property
    def age(self) -> float:
        """Seconds since the cluster last showed that the copy is up to date. It does so about every 10 s, and with each change."""
        return self._mirror.age

    @property
    def error(self) -> MeridianError | None:
        """Why the copy is not up to date, or `None`. The mirror goes on trying."""
        return self._mirror.error

    async def changed(self, timeout: Seconds | None = None) -> bool:
        """Waits until rows have changed or were read again, since the last call.

        Returns False if the time has passed first, or if the mirror was closed meanwhile.
        """
        with waiting_for_changes():
            return await self._mirror.changed(timeout)

    async def wait_for(self, version: int) -> None:
        """Waits until the copy has the write with this version, also one that has changed none of its rows.

        Raises:
            DeadlineExceededError: After the deadline of the client.
        """
        with waiting_for_changes():
            await self._mirror.wait_for(version)

    def close(self) -> None:
        """Stops following the rows, and frees their memory."""
        self._mirror.close()


class AsyncLease:
    """Rows that were written with a lease are removed when the lease ends. `client.lease()` grants one.

    The client renews it in the background. It ends when the `with` block ends, when it is revoked, or when nobody refers to
    it any more. If the program is killed, the client is closed, or the cluster is out of reach, it ends after its `ttl`.
    """

    def __init__(self, lease: _Lease, core: _Core) -> None:
        self._lease, self._core = lease, core
        self._has_rows = False

    def _used(self) -> _Lease:
        self._has_rows = True
        return self._lease

    def __del__(self) -> None:
        try:
            is_lost = self._has_rows and self._lease.is_valid and not sys.is_finalizing()
        except RuntimeError:  # it belongs to the process that was forked
            return
        if is_lost:
            message = "nothing keeps this lease, so it ends and its rows are removed; keep it in a variable, or use `with`"
            warnings.warn(message, LeaseDroppedWarning, stacklevel=2)

    @property
    def id(self) -> int:
        """The id of the lease, as rows have it."""
        return self._lease.id

    @property
    def ttl(self) -> float:
        """How many seconds the lease lasts without being renewed."""
        return self._lease.ttl

    @property
    def is_valid(self) -> bool:
        """Whether the lease is sure to last at this moment. False if it has ended or could not be renewed in time."""
        return self._lease.is_valid

    async def wait_until_ended(self) -> None:
        """Waits until the lease is not valid any more."""
        await self._lease.wait_until_ended()

    async def revoke(self) -> None:
        """Ends the lease now, and removes its rows."""
        self._has_rows = False
        await self._lease.revoke()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.revoke()
        except MeridianError:
            if error is None:
                raise


class AsyncLock:
    """A lock that this program holds. `client.lock()` and `keyspace.lock()` take one.

    It is released when the `with` block ends, when nothing refers to it any more, and when the program ends normally. So
    `if client.try_lock(…):` releases it at once, with a `LockDroppedWarning`. At the latest, it ends with its lease.
    The end of the block raises a `RequirementFailedError` if the lock was lost before.

    A program that stood still may hold it no more without knowing that. To be sure, make your changes in a transaction with
    `t.require_lock(lock)`.
    """

    def __init__(self, lock: _Lock, rows: Rows) -> None:
        self._lock = lock
        self._rows = rows
        self._origin = Origin(is_async=True)
        self._is_released = False
        note_holder(lock)

    def __del__(self) -> None:
        try:
            is_dropped = self._lock.is_held and not sys.is_finalizing()
        except RuntimeError:  # it belongs to the process that was forked
            return
        if is_dropped and not self._origin.was_kept(sys._getframe().f_back):
            message = "nothing keeps this lock, so it is released; keep it in a variable and release it, or use `with`"
            warnings.warn(message, LockDroppedWarning, stacklevel=2)

    @property
    def version(self) -> int:
        """The version of the lock's row. As long as the row has it, nobody else can have taken the lock."""
        return self._lock.version

    @property
    def is_held(self) -> bool:
        """Whether the lock is held. A deleted or overwritten row is noticed after about a second."""
        return self._lock.is_held

    async def wait_until_lost(self) -> None:
        """Waits until the lock is not held any more: its lease has ended, its row has changed, or it was released."""
        with waiting_for_changes():
            await self._lock.wait_until_lost()

    async def release(self) -> bool:
        """Releases the lock, and returns whether it was held until now. A lost lock is no error, nor is a second release.

        After an error or a cancellation, the client goes on trying for as long as the lease lasts.
        """
        self._is_released = True
        return await self._lock.release()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        was_released = self._is_released
        try:
            if not await self.release() and not was_released:
                raise RequirementFailedError("the lock was lost before the end of its block")
        except MeridianError:
            if error is None:
                raise


class AsyncBatch(Generic[K]):
    """Writes to many rows in one request. Each key may occur once.

    >>> batch = rows.batch().put("a", "1").put("b", "2").delete("c")
    >>> written = await batch.write()
    """

    def __init__(self, rows: Rows) -> None:
        self._batch = _Batch(rows)

    def put(
        self,
        key: Key,
        value: Value,
        *,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        if_value: Value | None = None,
        ttl: Seconds | None = None,
        lease: AsyncLease | None = None,
    ) -> Self:
        """Adds an item that sets the value of a row. The row is removed after `ttl`, or when `lease` ends."""
        self._batch.put(key, value, (if_absent, if_present, if_version, if_value), (ttl, lease and lease._used()))
        return self

    def delete(
        self,
        key: Key,
        *,
        if_present: bool = False,
        if_version: int | None = None,
        if_value: Value | None = None,
    ) -> Self:
        """Adds an item that deletes a row."""
        self._batch.delete(key, (False, if_present, if_version, if_value))
        return self

    def increment(self, key: Key, delta: int = 1, *, ttl: Seconds | None = None) -> Self:
        """Adds an item that adds to a counter. With `ttl`, a counter that does not expire yet is removed after this time."""
        self._batch.increment(key, delta, ttl)
        return self

    def __len__(self) -> int:
        return len(self._batch)

    async def write(
        self,
        *,
        atomic: bool = False,
        session: Session | None = None,
        deadline: Seconds | None = None,
    ) -> BatchWritten[K]:
        """Sends the items, and empties the batch.

        If errors have kept all items from being applied, they stay for another `write`. To add an item discards them.

        With `atomic`, all items are applied or none. Otherwise each row is written on its own. If one fails, this raises
        its error, whose `items` has the result of each. An unmet condition is no failure.
        """
        applied, items, failure = await self._batch.write(atomic, (session, deadline))
        if failure is not None:
            failure.items = items
            raise failure
        return BatchWritten(applied, items)


class AsyncTransaction:
    """A transaction that is under way. `client.transaction()` passes it to your function.

    Its writes are kept in this process until the function returns. Its reads see them.
    """

    def __init__(self, run: Run) -> None:
        self._run = run

    async def get(self, keyspace: AsyncKeyspace[K], key: Key) -> Row[K] | None:
        """Reads a row; `None` if there is none with this key. A row that this transaction has written has version 0."""
        return await self._run.get(keyspace._rows, key)

    async def get_with_expiry(self, keyspace: AsyncKeyspace[K], key: Key) -> tuple[Row[K], Expiry] | None:
        """Reads a row, and also returns when it expires. A row that this transaction has written has no expiry yet."""
        found = await self._run.get_with_expiry(keyspace._rows, key)
        return found and (found[0], Expiry._of(*found[1]))

    async def get_many(self, keyspace: AsyncKeyspace[K], keys: Iterable[Key]) -> list[Row[K] | None]:
        """Reads many rows concurrently. The result has one item for each key, in the order of the keys."""
        return await self._run.get_many(keyspace._rows, keys)

    async def scan(
        self,
        keyspace: AsyncKeyspace[K],
        start: Key | None = None,
        end: Key | None = None,
        *,
        include_start: bool = True,
        include_end: bool = False,
        reverse: bool = False,
        limit: int | None = None,
    ) -> list[Row[K]]:
        """Reads the rows from `start` up to `end`. The function also runs again if a row was added to this range.

        With `limit`, that is true for the range up to the last row that was read.
        """
        range_ = (start, end, include_start, include_end)
        return await self._run.scan(keyspace._rows, range_, limit, reverse)

    async def scan_prefix(
        self, keyspace: AsyncKeyspace[K], prefix: Value, *, reverse: bool = False, limit: int | None = None
    ) -> list[Row[K]]:
        """Reads the rows whose keys begin with `prefix`, as `scan` does."""
        start, end = keyspace._rows.range_of_prefix(prefix)
        return await self.scan(keyspace, start or None, end, reverse=reverse, limit=limit)

    def put(
        self,
        keyspace: AsyncKeyspace[K],
        key: Key,
        value: Value,
        *,
        ttl: Seconds | None = None,
        lease: AsyncLease | None = None,
    ) -> None:
        """Sets the value of a row when the transaction ends, and creates the row if there is none.

        The row is removed after `ttl`, or when `lease` ends.
        """
        self._run.put(keyspace._rows, key, value, (ttl, lease and lease._used()))

    def increment(self, keyspace: AsyncKeyspace[K], key: Key, delta: int = 1, *, ttl: Seconds | None = None) -> None:
        """Adds to a counter when the transaction ends. It reads nothing, so concurrent increments cause no conflict.

        With `ttl`, a counter that does not expire yet is removed after this time.

        The transaction raises `InvalidFieldError` if it also puts or deletes the row, or reads it afterwards.
        """
        self._run.increment(keyspace._rows, key, delta, ttl)

    def delete(self, keyspace: AsyncKeyspace[K], key: Key) -> None:
        """Deletes a row when the transaction ends, if there is one."""
        self._run.delete(keyspace._rows, key)

    def delete_range(
        self,
        keyspace: AsyncKeyspace[K],
        start: Key | None = None,
        end: Key | None = None,
        *,
        include_start: bool = True,
        include_end: bool = False,
        all: bool = False,
    ) -> None:
        """Deletes all rows from `start` up to `end` when the transaction ends, and drops its earlier writes to them.

        It reads nothing, so a row that another client adds meanwhile causes no conflict, and is deleted too. To delete
        all rows, pass `all=True`.
        """
        range_ = (keyspace._deleted_from(start, end, all), end, include_start, include_end)
        self._run.delete_range(keyspace._rows, range_)

    def delete_prefix(self, keyspace: AsyncKeyspace[K], prefix: Value) -> None:
        """Deletes all rows whose keys begin with `prefix`, as `delete_range` does. An empty prefix is refused."""
        self.delete_range(keyspace, *keyspace._deleted_prefix(prefix))

    def require(
        self,
        keyspace: AsyncKeyspace[K],
        key: Key,
        *,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        if_value: Value | None = None,
    ) -> None:
        """Makes the transaction depend on a row, without reading it.

        If the row is not like this at the end, nothing is written, and `client.transaction()` raises
        `RequirementFailedError`.
        """
        self._run.require(keyspace._rows, key, (if_absent, if_present, if_version, if_value))

    def require_lock(self, lock: AsyncLock) -> None:
        """Lets the transaction write only if the lock is still held. Otherwise it raises `RequirementFailedError`.

        So a program that has lost the lock without knowing it changes nothing.
        """
        self._run.require_lock(lock._lock)

    def discard_writes(self) -> None:
        """Forgets all writes so far."""
        self._run.discard_writes()

    def session(self, session: Session) -> None:
        """Adds the writes to a session: later reads in that session see them."""
        self._run.session(session)


class AsyncAdmin:
    """Commands that manage the cluster. `client.admin` has them.

    They return objects of the classes in `meridian_kv.messages`.
    """

    def __init__(self, core: _Core) -> None:
        self._core = core

    async def init(self, *, replicas: int = 0) -> messages.InitReply:
        """Forms the cluster. If there is one already, returns that.

        `replicas` is the number of replicas for keyspaces that do not set their own; 0 means 3.
        """
        return await _admin(self._core, "init", {"replicas": replicas})

    async def status(self) -> messages.ClusterStatusReply:
        """Returns the state of the cluster: its nodes, and the partitions that lack replicas."""
        return await _admin(self._core, "status", {})

    async def nodes(self) -> list[messages.NodeStatus]:
        """Lists the nodes with their load."""
        return await _admin(self._core, "nodes", {})

    async def diagnose(self, *, if_lost: Iterable[int] = ()) -> messages.DiagnoseReply:
        """Lists what is wrong in the cluster. With ids of nodes, also reports what would still work without them."""
        return await _admin(self._core, "diagnose", {"if_lost": list(if_lost)})

    async def create_keyspace(
        self,
        name: str,
        *,
        keys: messages.KeyKind = "bytes",
        max: int = 0,
        layout: messages.Layout = "ordered",
        replicas: int = 0,
        partitions: int = 0,
        split_at: Iterable[Value] = (),
        leaders_in: str | Iterable[str] = (),
    ) -> messages.CreateKeyspaceReply:
        """Creates a keyspace, and waits until this client can use it. One with the same settings is returned as it is.

        Args:
            keys: `"bytes"`, or `"integer"` for a keyspace that `client.integer_keyspace()` opens.
            max: For integer keys: they are lower than this number. 0: 2^64 - 1.
            layout: `"ordered"`: a partition holds a range of keys. `"hashed"`: keys are spread evenly.
            replicas: Number of replicas. 0: the default of the cluster.
            partitions: Number of partitions to begin with, for integer keys and the hashed layout.
            split_at: For all others instead: the keys at which partitions begin.
            leaders_in: The zone in which its partitions are led, or several in the order of preference.

        Raises:
            KeyspaceExistsError: There is one with other settings.
        """
        fields = {"name": name, "keys": keys, "max": max, "layout": layout, "replicas": replicas}
        fields |= {"partitions": partitions, "split_at": list(split_at)}
        fields["leaders_in"] = [leaders_in] if isinstance(leaders_in, str) else list(leaders_in)
        return await _admin(self._core, "create_keyspace", fields)

    async def keyspaces(self) -> list[messages.Keyspace]:
        """Lists the keyspaces, ordered by name."""
        return await _admin(self._core, "keyspaces", {})

    async def keyspace(self, name: str) -> messages.GetKeyspaceReply:
        """Returns one keyspace with its partitions, and how many lost nodes it survives."""
        return await _admin(self._core, "keyspace", {"name": name})

    async def alter_keyspace(self, name: str, *, history: Seconds) -> messages.AlterKeyspaceReply:
        """Sets how long a keyspace remembers replaced rows, so that they can be read with `at`. At most a day."""
        seconds = history.total_seconds() if isinstance(history, timedelta) else history
        return await _admin(self._core, "alter_keyspace", {"name": name, "history_ms": round(seconds * 1000)})

    async def set_replicas(self, name: str, replicas: int) -> messages.SetReplicasReply:
        """Changes the number of replicas of a keyspace, and returns at once. `keyspace()` shows the progress."""
        return await _admin(self._core, "set_replicas", {"name": name, "replicas": replicas})

    async def set_leader_zones(self, name: str, zones: str | Iterable[str]) -> messages.SetLeaderZonesReply:
        """Chooses the zones in which a keyspace is led, in the order of preference. An empty list allows all zones."""
        leaders_in = [zones] if isinstance(zones, str) else list(zones)
        return await _admin(self._core, "set_leader_zones", {"name": name, "leaders_in": leaders_in})

    async def drop_keyspace(self, name: str, *, now: bool = False) -> bool:
        """Drops a keyspace. Returns false if there was none. Unless `now`, it can be restored for a day."""
        return await _admin(self._core, "drop_keyspace", {"name": name, "now": now})

    async def dropped_keyspaces(self) -> list[messages.DroppedKeyspace]:
        """Lists the dropped keyspaces that can be restored, the oldest first."""
        return await _admin(self._core, "dropped_keyspaces", {})

    async def purge_keyspace(self, name: str, *, accept_data_loss: bool = False) -> int:
        """Deletes the dropped keyspaces that had this name, and returns their number. A live one stays.

        It waits for their transactions, which may have written to other keyspaces. `accept_data_loss` ends that wait.
        """
        return await _admin(self._core, "purge_keyspace", {"name": name, "accept_data_loss": accept_data_loss})

    async def restore_keyspace(self, name: str, *, new_name: str = "") -> messages.Keyspace:
        """Brings back the keyspace of this name that was dropped last, under its old name or as `new_name`."""
        return await _admin(self._core, "restore_keyspace", {"name": name, "new_name": new_name})

    async def set_quota(
        self,
        *,
        keyspace: str = "",
        user: str = "",
        bytes_max: int | None = None,
        rows_max: int | None = None,
        requests_per_s_max: int | None = None,
    ) -> messages.Quota:
        """Changes the quota of a keyspace or a user. Limits that are left out stay, and 0 removes one."""
        limits = {"bytes_max": bytes_max, "rows_max": rows_max, "requests_per_s_max": requests_per_s_max}
        given = {name: limit for name, limit in limits.items() if limit is not None}
        return await _admin(self._core, "set_quota", {"keyspace": keyspace, "user": user, **given})

    async def quotas(self) -> list[messages.Quota]:
        """Lists the quotas that this client may know of, with their use."""
        return await _admin(self._core, "quotas", {})

    async def partitions(self, keyspace: str = "") -> messages.ListPartitionsReply:
        """Lists the partitions of a keyspace in key order. An empty name means all keyspaces."""
        return await _admin(self._core, "partitions", {"keyspace": keyspace})

    async def explain_partition(self, partition: int) -> messages.ExplainPartitionReply:
        """Returns the state of one partition, with the latest decisions about it and their reasons."""
        return await _admin(self._core, "explain_partition", {"partition": partition})

    async def split_partition(
        self, partition: int = 0, *, at: Value = b"", keyspace: str = ""
    ) -> messages.SplitPartitionReply:
        """Splits a partition at a key, or in its middle if there is no key, and waits until that is done."""
        fields = {"partition": partition, "at": at, "keyspace": keyspace}
        return await _admin(self._core, "split_partition", fields)

    async def merge_partition(self, partition: int, *, neighbour: int = 0) -> messages.MergePartitionReply:
        """Merges a partition with a neighbour, and waits until that is done. 0 is the one that follows in key order."""
        return await _admin(self._core, "merge_partition", {"partition": partition, "with": neighbour})

    async def recover_partition(
        self, partition: int, *, accept_data_loss: bool = False, from_node: int = 0
    ) -> messages.RecoverPartitionReply:
        """Recovers a partition whose quorum is lost for ever: it continues from one replica that is left.

        If none is left, the partition begins empty, and refuses calls until it is restored from a backup.
        Without `accept_data_loss`, only reports what would be done and what may be lost.
        """
        fields = {"partition": partition, "accept_data_loss": accept_data_loss, "from": from_node}
        return await _admin(self._core, "recover_partition", fields)

    async def set_node_standing(
        self, node: int, standing: messages.NodeStanding, *, dry_run: bool = False
    ) -> messages.SetNodeStandingReply:
        """Drains a node (`"draining"`), removes it (`"leaving"`), or makes it `"active"` again.

        The change goes on after this call. With `dry_run`, only reports what stands in the way and what is left to do.
        """
        fields = {"node": node, "standing": standing, "dry_run": dry_run}
        return await _admin(self._core, "set_node_standing", fields)

    async def replace_node(self, node: int, *, dry_run: bool = False) -> messages.ReplaceNodeReply:
        """Replaces a dead node that has lost its data by the next process that starts at its address."""
        return await _admin(self._core, "replace_node", {"node": node, "dry_run": dry_run})

    async def raise_feature_level(self, *, dry_run: bool = False) -> messages.RaiseFeatureLevelReply:
        """Finishes an upgrade, after a newer release was installed on all nodes. The older one is refused afterwards."""
        return await _admin(self._core, "raise_feature_level", {"dry_run": dry_run})

    async def require_tls(self, *, anyway: bool = False) -> bool:
        """Lets the cluster accept only encrypted connections from now on. This cannot be undone.

        Returns false if it was so already. With `anyway`, also if some nodes or clients will no longer reach the cluster.
        """
        return await _admin(self._core, "require_tls", {"anyway": anyway})

    async def users(self) -> list[messages.User]:
        """Lists the users with their grants and tokens."""
        return await _admin(self._core, "users", {})

    async def set_user(
        self, name: str, user: messages.User | None, *, was: int = 0, anyway: bool = False
    ) -> messages.SetUserReply:
        """Adds, changes or removes a user, and waits until every node in contact has the change.

        Args:
            user: The new grants and tokens. `None` removes the user.
            was: `User.version` of the record that is replaced; 0 for a new user.
            anyway: Limits `anonymous` although requests without a token came in the last minute.
        """
        return await _admin(self._core, "set_user", {"name": name, "user": user, "was": was, "anyway": anyway})
