//! Who waits for the memory of requests, and who does not.

use super::*;
use crate::limits::request_ledger::OVERTAKEN_BEATS_MAX;
use proptest::prelude::*;

const MIB: u64 = 1 << 20;

fn connection(budget: &Arc<RequestBudget>, client: &str) -> Arc<RequestAccount> {
    let account = budget.account();
    account.set_client(Some(client).filter(|name| !name.is_empty()));
    account
}

fn beat(budget: &RequestBudget) {
    budget.resize(budget.used().1);
}

#[test]
fn connections_wait_in_order_and_one_message_is_always_admitted() {
    let budget = RequestBudget::new(100 * MIB);
    let [first, huge, cancelled, later] =
        [60, 500, 9, 5].map(|mib| connection(&budget, "a").reserve(mib * MIB).unwrap());
    assert_eq!([&first, &huge, &later].map(ReservedRequest::is_granted), [true, false, false]);

    drop((cancelled, first));
    assert!(huge.is_granted() && !later.is_granted());
    budget.resize(2_000 * MIB);
    assert!(later.is_granted());

    drop((huge, later));
    assert_eq!((budget.used().0, budget.is_exhausted()), (0, false));
}

#[test]
fn complete_messages_count_until_they_are_answered_however_they_have_arrived() {
    let budget = RequestBudget::new(150 * MIB);
    let accounts = [0; 3].map(|_| connection(&budget, "a"));
    let granted = accounts[0].reserve(40 * MIB).unwrap().complete();
    let in_one_piece = accounts[1].receive(20 * MIB);
    let read_ahead = accounts[2].reserve(20 * MIB).unwrap().complete();
    assert_eq!(budget.used().0, 80 * MIB);
    assert_eq!(accounts.each_ref().map(|account| account.is_waiting()), [false, true, true]);

    drop(granted);
    assert!(!budget.is_exhausted());
    drop((in_one_piece, read_ahead));
    assert_eq!(budget.used().0, 0);
}

#[test]
fn a_connection_that_holds_memory_overtakes_others_only_briefly() {
    let budget = RequestBudget::new(100 * MIB);
    let holder = connection(&budget, "a");
    let held = [70, 20].map(|mib| holder.reserve(mib * MIB).unwrap());
    held.iter().for_each(|message| message.note_missing(1));
    assert_eq!(holder.reserve(11 * MIB).unwrap_err().kind(), ErrorKind::Overloaded);

    let other = connection(&budget, "a");
    let _waiting = [40, 30].map(|mib| other.reserve(mib * MIB).unwrap());
    for _ in 0..OVERTAKEN_BEATS_MAX {
        assert!(holder.reserve(MIB).is_ok());
        beat(&budget);
    }
    assert!(holder.reserve(MIB).is_err() && other.reserve(31 * MIB).is_err());
    assert!(!holder.is_waiting() && other.is_waiting());

    drop(held);
    assert_eq!(budget.used().0, 70 * MIB);
}

#[test]
fn only_the_client_above_its_share_waits() {
    let budget = RequestBudget::new(30 * MIB);
    let send = |client, bytes| connection(&budget, client).reserve(bytes).unwrap();
    let flood: Vec<_> = (0..100).map(|_| send("greedy", MIB)).collect();
    assert_eq!(flood.iter().filter(|message| message.is_granted()).count(), 10);

    let modest: Vec<_> = (0..6).map(|_| send("modest", MIB)).collect();
    assert_eq!(Vec::from_iter(modest.iter().map(ReservedRequest::is_granted)), [true, true, true, true, true, false]);
    assert!(send("", MIB).is_granted(), "a connection without a name has a share of its own");
}

#[test]
fn a_connection_without_bulk_data_overtakes_those_of_its_own_user() {
    let budget = RequestBudget::new(MIB);
    let _flood = [0; 3].map(|_| connection(&budget, "a").reserve(8 * MIB).unwrap());

    let quiet = connection(&budget, "a");
    let _small = [quiet.receive(20_000), quiet.reserve(40_000).unwrap().complete()];
    assert!(!quiet.is_waiting());
    assert!(!quiet.reserve(20_000).unwrap().is_granted());
}

#[test]
fn a_slow_sender_keeps_twice_what_it_has_sent_while_others_wait() {
    let budget = RequestBudget::new(30 * MIB);
    let slow = connection(&budget, "a").reserve(8 * MIB).unwrap();
    slow.note_missing(7 * MIB);
    (0..3).for_each(|_| beat(&budget));
    assert_eq!(budget.used().0, 8 * MIB);

    let quick = connection(&budget, "a").reserve(4 * MIB).unwrap();
    assert!(!quick.is_granted());
    beat(&budget);
    assert!(quick.is_granted() && budget.used().0 == 6 * MIB);

    slow.note_missing(5 * MIB);
    assert!(slow.is_granted() && budget.used().0 == 10 * MIB);
}

proptest! {
    /// Each connection sends one message, by so many bytes in each heartbeat.
    #[test]
    fn all_senders_finish_within_the_memory(
        senders in prop::collection::vec((0..3_usize, 16_384..4 * MIB, 20_000..MIB), 1..40),
    ) {
        let budget = RequestBudget::new(9 * MIB);
        let begin = |&(client, bytes, step): &(usize, u64, u64)| {
            (connection(&budget, ["", "a", "b"][client]).reserve(bytes).unwrap(), bytes, step)
        };
        let mut open: Vec<_> = senders.iter().map(begin).collect();

        while !open.is_empty() {
            prop_assert!(open.iter().any(|(message, ..)| message.is_granted()), "all wait for each other");
            prop_assert!(budget.used().0 <= 9 * MIB + 2 * 4 * MIB);
            for (message, missing, step) in open.iter_mut().filter(|(message, ..)| message.is_granted()) {
                *missing = missing.saturating_sub(*step);
                message.note_missing(*missing);
            }
            open.extract_if(.., |(_, missing, _)| *missing == 0).for_each(|(message, ..)| drop(message.complete()));
            beat(&budget);
        }
        prop_assert_eq!((budget.used().0, budget.is_exhausted()), (0, false));
    }
}

#[tokio::test]
async fn a_request_between_two_heartbeats_counts_for_the_next_one() {
    let budget = RequestBudget::new(24 << 20);
    drop(budget.account().receive(8 << 20));
    assert_eq!([budget.take_peak_bytes(), budget.take_peak_bytes()], [8 << 20, 0]);
}
