//! The longest step of each kind of upkeep does not grow with the rows. Steps are counted in bytes, without a clock.

use super::replica::{Dice, Replica, key, put, single};
use meridian_base::{
    effort::{self, QUOTA_BYTES},
    key::{Layout, version_at},
};
use meridian_kv::{Action, Command, Entry, Hold, Lifetime, Op, UpkeepQuota, Write, WriteId};

const FEW: u64 = 12_000;
const VALUE_BYTES: u64 = 200;
const DAY_MS: u64 = 86_400_000;
/// Most bytes of a block. Steps differ by the sizes of the blocks that they meet.
const BLOCK_BYTES: u64 = 2 << 20;

fn put_for_a_day(row: u64, value_bytes: u64) -> Op {
    single(
        row,
        Action::PutFor { value: vec![7; value_bytes as usize].into(), lifetime: Lifetime { ms: DAY_MS, lease: 0 } },
    )
}

impl Replica {
    fn apply_step(&mut self, writes: Vec<Write>, quota: UpkeepQuota) {
        let bytes = Command { stamp: version_at(self.now_ms), writes }.encode_with(Some(quota), Default::default());
        let entry = Entry::decode(&bytes).expect("just encoded");
        effort::step(|| self.store.apply(self.store.applied() + 1, &entry));
    }

    /// Lets two days pass, and does all upkeep as a node does.
    fn keep_up(&mut self) {
        self.now_ms += 2 * DAY_MS;
        self.apply_step(Vec::new(), UpkeepQuota::STEP);
        while self.store.has_expiry_backlog() {
            self.apply_step(Vec::new(), UpkeepQuota::STEP);
        }
        while self.store.needs_tidying() {
            effort::step(|| self.store.tidy());
        }

        assert!(self.store.next_end_ms().is_none_or(|next_ms| next_ms > self.now_ms), "nothing is due");
        assert!(self.store.dead_bytes() <= self.store.held_bytes() / 6);
    }
}

fn with_history(layout: Layout, rows: u64) -> Replica {
    let mut replica = Replica::new(layout);
    replica.apply([Op::Hold { id: 1, hold: Hold { window_ms: DAY_MS } }]);
    replica.for_rows(Dice(1).shuffled(rows), |row| put(row, 8));
    replica
}

/// Runs some upkeep with n and 8n rows, and compares the longest steps.
fn assert_steps_are_bounded(upkeep: impl Fn(u64)) {
    let [few, many] = [FEW, 8 * FEW].map(|rows| {
        upkeep(rows);
        effort::take_longest_step()
    });
    assert!(many <= few + BLOCK_BYTES && many <= 8 * QUOTA_BYTES, "{few} bytes, and {many} with more rows");
}

#[test]
fn rows_expire_in_steps() {
    for (one_of, value_bytes, fewer) in [(1, VALUE_BYTES, 1), (5, VALUE_BYTES, 1), (1, 50_000, 200)] {
        assert_steps_are_bounded(|rows| {
            let rows = rows / fewer;
            let mut replica = Replica::new(Layout::Ordered);
            replica.for_rows(0..rows, |row| {
                if row % one_of == 0 { put_for_a_day(row, value_bytes) } else { put(row, value_bytes) }
            });
            replica.keep_up();
            assert_eq!(replica.store.rows(), rows - rows / one_of);
        });
    }
}

#[test]
fn blocks_that_become_sparse_together_are_compacted_one_by_one() {
    assert_steps_are_bounded(|rows| {
        // Each block is just below a sixth of dead bytes, and the few rows that expire take it above.
        let mut replica = Replica::new(Layout::Ordered);
        replica.for_rows(
            0..rows,
            |row| if row % 100 == 0 { put_for_a_day(row, VALUE_BYTES) } else { put(row, VALUE_BYTES) },
        );
        replica.for_rows((0..rows).filter(|row| row % 100 != 0), |row| put(row, VALUE_BYTES - 38));
        assert!(replica.store.dead_bytes() > rows * 35);

        replica.keep_up();
        assert!(replica.store.dead_bytes() < rows, "all blocks were compacted");
    });
}

#[test]
fn idle_sessions_end_in_steps() {
    assert_steps_are_bounded(|rows| {
        let mut replica = Replica::new(Layout::Ordered);
        let opened = version_at(replica.now_ms);
        let write = |client: u64| {
            let session = WriteId { client: client.into(), opened, sequence: 1, acknowledged_below: 1, is_part: false };
            Write { session: Some(session), op: put(0, 1) }
        };
        replica.apply_step((1..=rows / 8).map(write).collect(), UpkeepQuota::NONE);

        replica.keep_up();
        assert_eq!(replica.store.sessions(), 0);
    });
}

#[test]
fn an_old_history_is_forgotten_in_steps() {
    assert_steps_are_bounded(|rows| {
        let mut replica = with_history(Layout::Ordered, rows);
        replica.keep_up();
        assert_eq!(replica.store.history_bytes(), 0);
    });
}

#[test]
fn a_released_history_and_a_dropped_undo_log_are_left_to_the_caller() {
    assert_steps_are_bounded(|rows| {
        let mut replica = with_history(Layout::Ordered, rows);
        replica.apply_step(vec![Write { session: None, op: Op::Release { id: 1 } }], UpkeepQuota::STEP);
        assert!(replica.store.take_garbage().is_some());

        replica.store.freeze();
        replica.for_rows(0..rows, |row| put(row, 8));
        effort::step(|| replica.store.thaw());
        assert!(replica.store.take_garbage().is_some());
    });
}

#[test]
fn a_history_is_sorted_for_a_split_in_steps_although_writes_go_on() {
    assert_steps_are_bounded(|rows| {
        let mut replica = with_history(Layout::Ordered, rows);
        let at = key(rows / 2);
        let mut steps = 0;
        while effort::step(|| replica.store.sort_history_for_split(&at)) {
            replica.for_rows([steps, rows - 1 - steps], |row| put(row, 8));
            steps += 1;
        }

        let child = effort::step(|| replica.split(at));
        for store in [&replica.store, &child] {
            assert_eq!(store.changed_after(0).count() as u64, rows / 2 + steps);
        }
    });
}

#[test]
fn writes_alone_remove_twice_as_many_expired_rows_as_they_add() {
    let mut replica = Replica::new(Layout::Ordered);
    replica.for_rows(0..1_000, |row| put_for_a_day(row, VALUE_BYTES));
    replica.now_ms += DAY_MS;

    let writes = (1_000..1_100).map(|row| Write { session: None, op: put(row, VALUE_BYTES) });
    replica.apply_step(writes.collect(), UpkeepQuota::NONE);
    assert_eq!((replica.store.rows(), replica.store.has_expiry_backlog()), (1_000 - 200 + 100, true));
}
