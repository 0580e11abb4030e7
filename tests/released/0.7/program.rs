//! A program written for the seventh release. It uses every public item of `meridian::client` that the sixth release did
//! not have, with its exact types. It is compiled and never run.
//!
//! Do not change it to make it compile: a program of a user would fail in the same way.

use bytes::Bytes;
use meridian::{
    client::{
        Batch, Client, Error, Expected, Expiry, IntoRange, KeyType, Keyspace, Lease, RawKeys, Row, Transaction,
        keys::{FromParts, Prefix, ToParts, key, parts},
        testing::TestCluster,
    },
    proto::v1,
};
use std::{fmt::Debug, io};

fn is_future<T: Send>(of: T) -> T {
    of
}

fn keys(text: String) -> Result<(), Error> {
    let made: String = key(("city", &text, text.clone(), -42_i64, 1.5_f64))?;
    let _: [String; 4] = [key("alone")?, key(7_i64)?, key((7_i64,))?, key(&("a", ("b", 7_i64)))?];
    let _: (String, String, String, i64, f64) = parts(&made)?;
    let _: (i64, i64, i64, i64, i64, i64, i64, i64) = parts(Bytes::new())?;
    let _: String = parts::<String>(made.as_bytes())?;
    Ok(())
}

fn any_key<T: ToParts, U: FromParts>(from: T) -> Result<U, Error> {
    parts(key(from)?)
}

fn prefixes(text: String) -> [v1::KeyRange; 2] {
    fn is_plain<T: Copy + Debug>(of: T) -> T {
        of
    }
    let Prefix(inner) = is_plain(Prefix("a/"));
    [IntoRange::<RawKeys>::into_range(Prefix(inner)), IntoRange::<RawKeys>::into_range(Prefix(text))]
}

async fn transactions(transaction: Transaction, rows: Keyspace, lease: Lease) -> Result<(), Error> {
    let _: Option<(Row<RawKeys>, Expiry)> = is_future(transaction.get_with_expiry(&rows, "a")).await?;
    let _: Vec<Option<Row<RawKeys>>> = is_future(transaction.get_many(&rows, ["a", "b"])).await?;
    let _: Vec<Row<RawKeys>> = is_future(transaction.scan_last(&rows, Prefix("a/"), 7_usize)).await?;
    let (): () = transaction.put_with_lease(&rows, "a", "1", &lease);
    let (): () = transaction.increment(&rows, "n", -7_i64);
    Ok(())
}

async fn transactions_with_any_keys<K: KeyType>(
    transaction: Transaction,
    rows: Keyspace<K>,
) -> Result<Vec<Row<K>>, Error> {
    transaction.scan_last(&rows, .., 7).await
}

fn batches(batch: Batch<RawKeys>, expected: Expected, lease: Lease) -> Batch<RawKeys> {
    batch.put_with_lease("a", None, "1", &lease).put_with_lease("b", Some(expected), Bytes::new(), &lease)
}

async fn test_clusters() -> io::Result<String> {
    let mut cluster: TestCluster = is_future(TestCluster::new(&["--nodes=1"])).await?;
    let _: &[String] = cluster.addresses();
    let _: Result<Client, Error> = is_future(cluster.client()).await;
    let (): () = is_future(cluster.kill(0_usize)).await?;
    let (): () = is_future(cluster.start(0_usize)).await?;
    Ok(format!("{cluster:?}"))
}

fn replies(recovered: v1::RecoverPartitionReply, port: v1::EtcdPort, store: v1::EtcdStore) {
    let _: bool = recovered.begins_empty;
    let _: [u64; 2] = [port.txn_ops_max, port.request_bytes_max];
    let _: Option<u64> = store.noted_revision;
}

/// The messages that programs construct can get new fields, and such programs say so.
fn messages() -> (v1::RecoverClusterRequest, v1::BatchRequest, v1::ScanRequest) {
    (
        v1::RecoverClusterRequest { revision_jump: Some(7_u64), ..Default::default() },
        v1::BatchRequest { restores: true, ..Default::default() },
        v1::ScanRequest { hands_over: true, ..Default::default() },
    )
}
