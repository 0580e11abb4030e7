//! Runs the workloads against a model of a store. Their histories must be well-formed and repeatable, and the checkers
//! must find every kind of error that the model can make.

mod model;

use super::*;
use crate::{
    check::{self, Valid},
    history::{self, Event},
};
use model::{Defect, gateways};
use std::collections::BTreeMap;

/// How long a workload runs: long enough for many operations of each kind. The clock of these tests is simulated.
const RUN: Duration = Duration::from_secs(12);

/// Runs a workload with all its phases.
async fn run(workload: Workload, seed: u64, defect: Defect) -> (Vec<Event>, Summary) {
    let recorder = Recorder::new(Instant::now(), None);
    let gateways = gateways(seed, defect);
    let settings = Settings { deadline: Duration::from_millis(300), ..Settings::new(workload, "k", seed) };
    let until = || Instant::now() + Duration::from_secs(60);
    load(&settings, &gateways, &recorder, until()).await.unwrap();
    let running = start(settings.clone(), gateways.clone(), Arc::clone(&recorder));
    tokio::time::sleep(RUN).await;
    running.stop().await;
    final_reads(settings, gateways, Arc::clone(&recorder), until()).await.unwrap();
    let events = recorder.events();
    let summary = Summary::of(&events);
    (events, summary)
}

/// Checks the invariants of the format, and those that the workloads add.
fn check_form(events: &[Event]) {
    let mut open: BTreeMap<Process, Event> = BTreeMap::new();
    let mut retired = BTreeSet::new();
    let mut written = BTreeSet::new();
    for (n, event) in events.iter().enumerate() {
        assert_eq!(event.index, n as u64);
        assert!(n == 0 || events[n - 1].time <= event.time);
        assert!(!retired.contains(&event.process), "{event:?} after an operation whose outcome is not known");
        if event.kind == Kind::Invoke {
            assert!(open.insert(event.process, event.clone()).is_none(), "{event:?} while another is open");
            let values = match (event.f.as_str(), &event.value) {
                ("write", value) if event.phase != Phase::Load => vec![value.clone()],
                ("cas", value) => vec![value[1].clone()],
                _ => Vec::new(),
            };
            for value in values.iter().filter(|value| !value.is_null()) {
                assert!(written.insert(value.to_string()), "{value} is written twice");
            }
            continue;
        }
        let began = open.remove(&event.process).expect("what ends has begun");
        assert_eq!(
            (&began.f, &began.key, &began.read, &began.session, &began.req),
            (&event.f, &event.key, &event.read, &event.session, &event.req)
        );
        match event.kind {
            Kind::Ok => {
                assert!(event.error.is_none(), "{event:?}");
                assert!(event.srv.is_some() || matches!(event.f.as_str(), "lease" | "watch" | "count"), "{event:?}");
            }
            Kind::Fail => assert!(event.error.as_ref().is_some_and(|error| error.definite), "{event:?}"),
            _ => {
                assert!(event.error.as_ref().is_some_and(|error| !error.definite), "{event:?}");
                retired.insert(event.process);
            }
        }
    }
    assert!(open.is_empty(), "clients finish what they have begun");
}

#[tokio::test(start_paused = true)]
async fn histories_are_well_formed_and_can_be_written_and_read() {
    for workload in modelled() {
        let (events, _) = run(workload, 1, Defect::None).await;
        check_form(&events);
        let mut file = Vec::new();
        events.iter().for_each(|event| history::write(&mut file, event).unwrap());
        assert_eq!(history::read(file.as_slice()).unwrap(), events, "{workload}");
    }
}

#[tokio::test(start_paused = true)]
async fn histories_are_equal_only_for_equal_seeds() {
    for workload in modelled() {
        let first = run(workload, 7, Defect::None).await;
        assert!(first == run(workload, 7, Defect::None).await, "{workload}");
        assert!(first.0 != run(workload, 8, Defect::None).await.0, "{workload}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_workload_has_many_successful_operations_of_its_kind() {
    let mut all = Summary::default();
    for workload in modelled() {
        let (events, sum) = run(workload, 3, Defect::None).await;
        if workload == Workload::Leases {
            assert!(sum.ok_of("lease") > 40 && sum.ok_of("write") > 20 && sum.ok_of("read") > 100, "{sum:?}");
            continue;
        }
        assert!(sum.ended as usize * 2 == events.len() && sum.repeated > 20 && sum.unknown > 0, "{workload}: {sum:?}");
        assert!(sum.unknown_ratio() < 0.1, "{workload}: {sum:?}");
        let f = match workload {
            Workload::Register | Workload::Levels => "cas",
            Workload::Counter => "incr",
            Workload::Rows => "scan",
            Workload::Bank | Workload::Transfers => "batch",
            Workload::Transactions => "txn",
            Workload::Leases => "lease",
            Workload::Watch => "watch",
            Workload::History => "snapshot",
        };
        assert!(sum.ok_of(f) > 100, "{workload}: {sum:?}");
        all.join(&sum);
    }
    let modes = ["linearizable", "lease", "bounded", "session", "eventual"];
    for name in
        modes.map(|mode| format!("read/{mode}/ok")).iter().chain(&["scan/bounded/ok".into(), "delete/ok".into()])
    {
        assert!(all.ops.get(name).is_some_and(|count| *count > 50), "{name}: {all:?}");
    }
    assert!(all.follower_reads > 100 && all.errors["cas/cas-mismatch"] > 20 && all.errors["batch/cas-mismatch"] > 20);
}

#[tokio::test(start_paused = true)]
async fn registers_are_replaced_and_all_of_them_are_read_through_every_gateway_at_the_end() {
    let recorder = Recorder::new(Instant::now(), None);
    let gateways = gateways(5, Defect::None);
    let settings = Settings { keys: 3, ops_per_key_max: 40, ..Settings::new(Workload::Register, "k", 5) };
    let running = start(settings.clone(), gateways.clone(), Arc::clone(&recorder));
    tokio::time::sleep(RUN).await;
    running.stop().await;
    final_reads(settings, gateways, Arc::clone(&recorder), Instant::now() + RUN).await.unwrap();
    let mut ops: BTreeMap<(Phase, String), BTreeMap<Option<String>, u32>> = BTreeMap::new();
    for event in recorder.events().iter().filter(|event| event.kind == Kind::Ok || event.phase == Phase::Main) {
        if event.kind != Kind::Invoke {
            let slot = ops.entry((event.phase, event.key.clone().unwrap())).or_default();
            *slot.entry(event.node.clone()).or_default() += 1;
        }
    }
    let (last, main): (Vec<_>, Vec<_>) = ops.into_iter().partition(|((phase, _), _)| *phase == Phase::Final);
    assert!(main.len() > 20 && main.len() == last.len());
    assert!(main.iter().all(|(_, by)| by.values().sum::<u32>() <= 40));
    assert!(last.iter().all(|(_, by)| by.len() == 3 && by.values().all(|count| *count == 1)), "{last:?}");
}

#[tokio::test(start_paused = true)]
async fn a_final_read_that_never_succeeds_is_named_in_the_error() {
    struct Unavailable;
    impl Gateway for Unavailable {
        fn node(&self) -> Option<String> {
            Some("n9".to_owned())
        }

        fn execute(
            &self,
            _: meridian_proto::op::Request,
            _: Instant,
        ) -> futures_util::future::BoxFuture<'_, Result<meridian_proto::op::Answer, Error>> {
            Box::pin(async { Err(Error::new(ErrorKind::NoQuorum, "alone")) })
        }

        fn lease(&self, _: meridian_proto::v1::LeaseRequest, _: Instant) -> crate::gateway::LeaseAnswer<'_> {
            None
        }
    }
    let recorder = Recorder::new(Instant::now(), None);
    let settings = Settings::new(Workload::Bank, "k", 5);
    let until = Instant::now() + RUN;
    let error = final_reads(settings, vec![Arc::new(Unavailable)], recorder, until).await.unwrap_err();
    assert!(error.message.contains("through n9 did not succeed in time: NO_QUORUM: alone"), "{error}");
    assert!(Instant::now() >= until && Instant::now() < until + Duration::from_secs(1));
}

#[test]
fn split_keys_ascend_and_keep_the_accounts_of_the_bank_in_one_partition() {
    assert_eq!(split_keys(5), ["33", "66", "99", "cc"]);
    let (from, to) = bank::range();
    assert!((1..300).all(|count| split_keys(count).iter().all(|key| *key <= from || *key >= to)));
    assert_eq!(Workload::ALL.map(|workload| workload.name().parse::<Workload>().unwrap()), Workload::ALL);
    assert!("ledger".parse::<Workload>().unwrap_err().message.contains("register, levels"));
}

/// Runs a workload and returns the names of the checkers that find a violation.
async fn failed_checkers(workload: Workload, seed: u64, defect: Defect) -> BTreeSet<String> {
    let (events, _) = run(workload, seed, defect).await;
    let verdicts = check::check_history(workload.name(), &events);
    assert!(verdicts.iter().all(|verdict| verdict.valid != Valid::Unknown), "{workload} {defect:?}: {verdicts:?}");
    verdicts.into_iter().filter(|verdict| verdict.valid == Valid::False).map(|verdict| verdict.checker).collect()
}

#[tokio::test(start_paused = true)]
async fn no_checker_fails_with_a_correct_store() {
    for workload in modelled() {
        for seed in 1..=3 {
            assert_eq!(failed_checkers(workload, seed, Defect::None).await, BTreeSet::new(), "{workload} {seed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_defect_is_found_by_every_workload_that_can_notice_it() {
    use Workload::{Bank, Counter, Leases, Levels, Register, Rows, Transactions, Watch};
    let caught: &[(Defect, Workload, &[&str])] = &[
        (Defect::StaleRead, Register, &["linear", "levels"]),
        (Defect::StaleRead, Levels, &["linear", "levels"]),
        (Defect::StaleRead, Counter, &["linear", "counter"]),
        (Defect::StaleRead, Rows, &["rows"]),
        (Defect::StaleRead, Bank, &["bank"]),
        (Defect::StaleRead, Leases, &["leases"]),
        (Defect::StaleFollower, Levels, &["levels"]),
        (Defect::StaleFollower, Rows, &["rows"]),
        (Defect::LostWrite, Register, &["linear", "levels"]),
        (Defect::LostWrite, Levels, &["linear", "levels"]),
        (Defect::LostWrite, Counter, &["linear", "counter", "durable"]),
        (Defect::LostWrite, Rows, &["rows", "durable"]),
        (Defect::LostWrite, Bank, &["bank"]),
        (Defect::DoubleApply, Register, &["linear"]),
        (Defect::DoubleApply, Counter, &["linear", "counter", "durable"]),
        (Defect::DoubleApply, Bank, &["bank"]),
        (Defect::TornBatch, Bank, &["bank"]),
        (Defect::ScanGap, Rows, &["rows", "durable"]),
        (Defect::ScanGap, Bank, &["bank"]),
        (Defect::StaleRead, Transactions, &["cycles"]),
        (Defect::LostWrite, Transactions, &["cycles"]),
        (Defect::DoubleApply, Transactions, &["cycles"]),
        (Defect::TornBatch, Transactions, &["cycles"]),
        (Defect::LostEvent, Watch, &["watch"]),
    ];
    for (defect, workload, checkers) in caught {
        let mut failed = failed_checkers(*workload, 1, *defect).await;
        // Few transactions end without a check that would fail after a stale read.
        if (*defect, *workload) == (Defect::StaleRead, Transactions) {
            for seed in 2..=4 {
                failed.extend(failed_checkers(*workload, seed, *defect).await);
            }
        }
        assert!(checkers.iter().all(|name| failed.contains(*name)), "{workload} {defect:?}: only {failed:?}");
    }
}

/// The model has no past. Planted bugs of the simulation test the workload `history` and its checkers.
fn modelled() -> impl Iterator<Item = Workload> {
    Workload::ALL.into_iter().filter(|workload| *workload != Workload::History && *workload != Workload::Transfers)
}
