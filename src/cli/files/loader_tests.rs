use super::*;
use crate::files::records::{BATCH_ROWS_MAX, Batch};
use futures_util::stream;
use parking_lot::Mutex;
use std::sync::Arc;

/// Decides whether to refuse a row, and with which error.
type Refuse = Box<dyn FnMut(&Fake, &v1::PutRequest) -> Option<Error> + Send>;

/// A cluster that answers each batch after 10 ms, and refuses rows as `refuse` decides.
struct Fake {
    rows: BTreeMap<Bytes, Bytes>,
    in_flight: usize,
    in_flight_most: usize,
    batches: usize,
    refuse: Refuse,
}

type Cluster = Arc<Mutex<Fake>>;

fn cluster(refuse: impl FnMut(&Fake, &v1::PutRequest) -> Option<Error> + Send + 'static) -> Cluster {
    let refuse = Box::new(refuse);
    Arc::new(Mutex::new(Fake { rows: BTreeMap::new(), in_flight: 0, in_flight_most: 0, batches: 0, refuse }))
}

fn write(cluster: &Cluster) -> WriteBatch {
    let cluster = Arc::clone(cluster);
    Box::new(move |request| {
        let cluster = Arc::clone(&cluster);
        {
            let mut fake = cluster.lock();
            fake.batches += 1;
            fake.in_flight += 1;
            fake.in_flight_most = fake.in_flight_most.max(fake.in_flight);
        }
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let mut fake = cluster.lock();
            let mut refuse = std::mem::replace(&mut fake.refuse, Box::new(|_, _| None));
            let mut items = Vec::new();
            for item in request.items {
                let Some(v1::batch_item::Op::Put(put)) = item.op else { panic!("a load only puts") };
                items.push(v1::BatchItemReply {
                    result: Some(match refuse(&fake, &put) {
                        Some(error) => v1::batch_item_reply::Result::Error((&error).into()),
                        None => {
                            fake.rows.insert(put.key, put.value);
                            v1::batch_item_reply::Result::Write(v1::WriteReply::default())
                        }
                    }),
                });
            }
            fake.refuse = refuse;
            fake.in_flight -= 1;
            Ok(v1::BatchReply { applied: false, items, transaction: None })
        })
    })
}

fn overloaded() -> Error {
    Error::new(ErrorKind::Overloaded, "slow down").outcome(Outcome::NotApplied)
}

/// The key in a line. After each `repeat` lines the key of the line before comes again.
fn key(line: u64, repeat: u64) -> Bytes {
    format!("{:06}", if line % repeat == 1 { line - 1 } else { line }).into()
}

/// The rows of a file with this many lines.
fn file(count: u64, repeat: u64) -> mpsc::Receiver<Input> {
    let (to, rows) = mpsc::channel(1_000);
    let mut batch = Batch::default();
    for line in 1..=count {
        if batch.is_full_for(0) {
            to.try_send(Input::Rows(std::mem::take(&mut batch).into_rows(), line)).unwrap();
        }
        batch.push(Row { key: key(line, repeat), value: line.to_string().into(), line, ..Row::default() });
    }
    to.try_send(Input::Rows(batch.into_rows(), count + 1)).unwrap();
    to.try_send(Input::End).unwrap();
    rows
}

fn expected(count: u64, repeat: u64) -> BTreeMap<Bytes, Bytes> {
    (1..=count).map(|line| (key(line, repeat), line.to_string().into())).collect()
}

fn loader(cluster: &Cluster, from_line: u64) -> Loader {
    let options = LoadOptions {
        keyspace: "k".to_owned(),
        concurrency: 8,
        patience: Duration::from_secs(60),
        from_line,
        clock: ClusterClock::default(),
    };
    Loader::with_writer(write(cluster), options, ProgressBar::hidden())
}

const ROWS: u64 = 40 * BATCH_ROWS_MAX as u64;
const NEVER: u64 = u64::MAX;

#[tokio::test(start_paused = true)]
async fn a_load_slows_down_while_the_cluster_is_busy_and_writes_every_row() {
    // The cluster accepts at most two batches at once, and none for two seconds.
    let began = Instant::now();
    let is_closed = move || (20..2_000).contains(&began.elapsed().as_millis());
    let cluster = cluster(move |fake, _| (fake.in_flight > 2 || is_closed()).then(overloaded));
    let mut rows = file(ROWS, NEVER);
    let batches = rows.len() - 1;
    assert_eq!(loader(&cluster, 1).run(&mut rows, &mut stream::pending()).await, Ok(()));
    let fake = cluster.lock();
    assert_eq!(fake.rows, expected(ROWS, NEVER));
    assert_eq!(fake.in_flight_most, 8, "it begins at full speed");
    assert!(fake.batches < 4 * batches, "{} for {batches}: refused rows are sent again too often", fake.batches);
}

#[tokio::test(start_paused = true)]
async fn the_last_row_of_a_key_wins_even_if_rows_are_refused() {
    // The cluster refuses every third row, and every second batch begins with the last key of the batch before.
    let mut count = 0;
    let cluster = cluster(move |_, _| {
        count += 1;
        (count % 3 == 0).then(overloaded)
    });
    assert_eq!(loader(&cluster, 1).run(&mut file(ROWS, 10), &mut stream::pending()).await, Ok(()));
    assert_eq!(cluster.lock().rows, expected(ROWS, 10));
}

#[tokio::test(start_paused = true)]
async fn without_refusals_nothing_is_sent_twice_or_waited_for() {
    let cluster = cluster(|_, _| None);
    let mut rows = file(ROWS, NEVER);
    let (began, batches) = (Instant::now(), rows.len() - 1);
    assert_eq!(loader(&cluster, 1).run(&mut rows, &mut stream::pending()).await, Ok(()));
    assert_eq!(cluster.lock().batches, batches);
    assert!(began.elapsed() <= Duration::from_millis(batches as u64 * 10 / 4), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_load_gives_up_after_its_patience_and_a_second_one_continues_from_there() {
    let refusing = Arc::new(std::sync::atomic::AtomicBool::new(true));
    let is_refusing = Arc::clone(&refusing);
    let cluster = cluster(move |_, put| {
        (put.key.as_ref() >= b"007005".as_slice() && is_refusing.load(std::sync::atomic::Ordering::Relaxed))
            .then(overloaded)
    });
    let began = Instant::now();
    let (reason, line) = loader(&cluster, 1).run(&mut file(ROWS, NEVER), &mut stream::pending()).await.unwrap_err();
    assert!(matches!(reason, StopReason::Refused(error, None) if error.kind() == ErrorKind::Overloaded));
    assert!((60..70).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    assert_eq!(line, 7_005);
    assert!(cluster.lock().rows.len() < 7_000 + 8 * BATCH_ROWS_MAX, "it does not send later rows meanwhile");
    refusing.store(false, std::sync::atomic::Ordering::Relaxed);
    let mut rest = from(file(ROWS, NEVER), line);
    assert_eq!(loader(&cluster, line).run(&mut rest, &mut stream::pending()).await, Ok(()));
    assert_eq!(cluster.lock().rows, expected(ROWS, NEVER), "as one whole load");
}

/// The rows from this line on.
fn from(mut rows: mpsc::Receiver<Input>, line: u64) -> mpsc::Receiver<Input> {
    let (to, rest) = mpsc::channel(1_000);
    while let Ok(Input::Rows(mut rows, next_line)) = rows.try_recv() {
        rows.retain(|row| row.line >= line);
        if !rows.is_empty() {
            to.try_send(Input::Rows(rows, next_line)).unwrap();
        }
    }
    to.try_send(Input::End).unwrap();
    rest
}

#[tokio::test(start_paused = true)]
async fn a_signal_ends_a_load_with_the_line_to_continue_from() {
    let cluster = cluster(|_, _| None);
    let mut signals = Box::pin(
        stream::once(async {
            tokio::time::sleep(Duration::from_millis(15)).await;
            2
        })
        .chain(stream::pending()),
    );
    let mut loader = loader(&cluster, 1);
    let (reason, line) = loader.run(&mut file(ROWS, NEVER), &mut signals).await.unwrap_err();
    assert_eq!(reason, StopReason::Signal(2));
    assert_eq!(cluster.lock().batches, 16, "no more batches are sent, and the load waits for those in flight");
    assert_eq!(cluster.lock().rows, expected(line - 1, NEVER));
}

#[tokio::test(start_paused = true)]
async fn a_row_that_can_never_be_written_is_named_with_its_line() {
    let wrong = |put: &v1::PutRequest| (put.key == "001234").then(|| Error::new(ErrorKind::ValueTooLarge, "too large"));
    let cluster = cluster(move |_, put| wrong(put));
    let (reason, line) = loader(&cluster, 1).run(&mut file(ROWS, NEVER), &mut stream::pending()).await.unwrap_err();
    let StopReason::Refused(error, Some(row)) = reason else { panic!("{reason:?}") };
    assert_eq!((error.kind(), row.line, line), (ErrorKind::ValueTooLarge, 1_234, 1_234));
}

#[tokio::test(start_paused = true)]
async fn a_row_that_makes_its_whole_batch_fail_is_found() {
    let cluster = cluster(|_, _| None);
    let inner = write(&cluster);
    let write: WriteBatch = Box::new(move |request| {
        let is_bad =
            |item: &v1::BatchItem| matches!(&item.op, Some(v1::batch_item::Op::Put(put)) if put.key == "001234");
        if request.items.iter().any(is_bad) {
            return Box::pin(async { Err(Error::new(ErrorKind::KeyTooLarge, "too long")) });
        }
        inner(request)
    });
    let mut loader = Loader { write, ..loader(&cluster, 1) };
    let (reason, line) = loader.run(&mut file(ROWS, NEVER), &mut stream::pending()).await.unwrap_err();
    assert!(
        matches!(reason, StopReason::Refused(error, Some(row)) if error.kind() == ErrorKind::KeyTooLarge && row.line == 1_234)
    );
    assert!((1_001..=1_234).contains(&line), "{line}");
}

#[tokio::test(start_paused = true)]
async fn a_bad_line_ends_a_load_after_the_rows_before_it() {
    let cluster = cluster(|_, _| None);
    let (to, mut rows) = mpsc::channel(10);
    let row = Row { key: "a".into(), value: "1".into(), line: 1, ..Row::default() };
    let error = LineError { line: 3, message: "no tab".to_owned() };
    to.try_send(Input::Rows(vec![row], 2)).unwrap();
    to.try_send(Input::Error(error.clone())).unwrap();
    let ended = loader(&cluster, 1).run(&mut rows, &mut stream::pending()).await;
    assert_eq!(ended, Err((StopReason::LineError(error), 3)));
    assert_eq!(cluster.lock().rows.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_file_that_was_not_read_to_its_end_is_an_error() {
    let cluster = cluster(|_, _| None);
    let (to, mut rows) = mpsc::channel(10);
    to.try_send(Input::Rows(vec![Row { key: "a".into(), value: "1".into(), line: 1, ..Row::default() }], 2)).unwrap();
    drop(to);
    let ended = loader(&cluster, 1).run(&mut rows, &mut stream::pending()).await;
    assert!(matches!(ended, Err((StopReason::LineError(_), 2))), "{ended:?}");
}

#[test]
fn rows_are_written_with_the_time_that_is_left() {
    let ttl_ms = |expires| match item_of(&Row { expires, ..Row::default() }, 1_000).op {
        Some(v1::batch_item::Op::Put(put)) => put.ttl_ms,
        other => panic!("{other:?}"),
    };
    assert_eq!((ttl_ms(None), ttl_ms(Some(31_000))), (0, 30_000));
    assert_eq!((ttl_ms(Some(1_000)), ttl_ms(Some(5))), (1, 1), "0 would make the row stay");
}

#[tokio::test(start_paused = true)]
async fn a_ttl_is_measured_by_the_clock_of_the_cluster() {
    const HOUR_MS: u64 = 3_600_000;
    let clock = ClusterClock { ahead_ms: -24 * HOUR_MS.cast_signed(), is_unchecked: false };
    let options =
        LoadOptions { keyspace: "k".to_owned(), concurrency: 1, patience: Duration::ZERO, from_line: 1, clock };
    let sent = Arc::new(Mutex::new(Vec::new()));
    let write: WriteBatch = Box::new({
        let sent = Arc::clone(&sent);
        move |request| {
            sent.lock().extend(request.items);
            Box::pin(std::future::pending())
        }
    });
    let mut loader = Loader::with_writer(write, options, ProgressBar::hidden());

    let expires = Some(clock.now_ms() + HOUR_MS);
    loader.next = Some(vec![Row { key: "k".into(), value: "v".into(), expires, line: 1, replaced: 0 }]);
    loader.send();
    let Some(v1::batch_item::Op::Put(put)) = sent.lock().remove(0).op else { panic!("no put") };
    assert!((HOUR_MS / 2..=HOUR_MS).contains(&put.ttl_ms), "{}", put.ttl_ms);
}
