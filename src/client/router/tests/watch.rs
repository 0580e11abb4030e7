//! Watches of rows that nobody changes.

use super::ordered;
use meridian_proto::v1;
use std::time::Duration;
use tokio::time::{Instant, timeout};

#[tokio::test(start_paused = true)]
async fn a_watch_that_continues_gets_a_new_token_at_once_although_nothing_happens() {
    let (router, fake) = ordered(&["m"]);
    let request = v1::WatchRowsRequest { prefix: "a".into(), ..Default::default() };
    let mut watch = router.watch(request.clone()).await.unwrap();
    let mut token = watch.next().await.unwrap().token(None).unwrap();
    for _ in 0..3 {
        // Other rows of the partition change, so it forgets changes.
        fake.state.lock().put("other", "1");
        let began = Instant::now();
        let mut watch = router.watch(v1::WatchRowsRequest { token: token.clone(), ..request.clone() }).await.unwrap();
        assert_eq!(watch.next().await.unwrap().token(None).as_ref(), Some(&token), "it has begun");
        let next = watch.next().await.unwrap();
        assert!(next.changes.is_empty() && began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
        assert_ne!(next.token(None).as_ref(), Some(&token));
        token = next.token(None).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_reports_a_silent_cluster_after_half_a_minute() {
    let (router, fake) = ordered(&[]);
    let mut watch = router.watch(v1::WatchRowsRequest::default()).await.unwrap();
    watch.next().await.unwrap();
    fake.state.lock().silent.extend([1, 2, 3]);
    let began = Instant::now();
    watch.next().await.unwrap_err();
    assert!((30..=37).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    fake.state.lock().silent.clear();
    watch.next().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_quiet_watch_fetches_the_map_when_an_answer_shows_a_split() {
    let (router, fake) = ordered(&[]);
    let mut watch = router.watch(v1::WatchRowsRequest::default()).await.unwrap();
    watch.next().await.unwrap();

    // The old partition now answers for its left half, without an error. Only a new map leads to the right half.
    let old = fake.routing.map().version();
    fake.state.lock().split(&"m".into(), false);
    let fetched = async {
        while fake.routing.map().version() == old {
            watch.next().await.unwrap();
        }
    };
    timeout(Duration::from_secs(300), fetched).await.expect("the watch never asks the new partition");
}
