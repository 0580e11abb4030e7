//! `meridian kv transact`: writes several rows together, if other rows are as expected.

use crate::{
    failure::Failure,
    options::{Format, Options},
    output::{Output, views::WriteView},
    remote::Remote,
    text::{KeyText, bytes_of_argument},
};
use bytes::Bytes;
use clap::{ArgGroup, Args};
use meridian_client::query;
use meridian_proto::v1::{self, batch_item, condition::Must};
use serde_json::json;
use std::{ffi::OsString, os::unix::ffi::OsStrExt as _};

/// Write several rows together, if rows are as expected.
#[derive(Args, Debug)]
#[command(override_usage = "meridian kv transact [CONDITIONS] <--put <KEY=VALUE>|--del <KEY>>...")]
#[command(group = ArgGroup::new("writes").required(true).multiple(true).args(["put", "del"]))]
pub struct Transact {
    /// Write only if there is no such row; can be given several times, as all options here
    #[arg(long, value_name = "KEY")]
    if_absent: Vec<OsString>,
    /// Write only if there is such a row
    #[arg(long, value_name = "KEY")]
    if_present: Vec<OsString>,
    /// Write only if the row has this value
    #[arg(long, value_name = "KEY=VALUE")]
    if_value: Vec<OsString>,
    /// Write only if the row has this version
    #[arg(long, value_name = "KEY=VERSION")]
    if_version: Vec<OsString>,
    /// Write this row; the key ends at the first `=`
    #[arg(long, value_name = "KEY=VALUE")]
    put: Vec<OsString>,
    /// Delete this row, if there is one
    #[arg(long, value_name = "KEY")]
    del: Vec<OsString>,
}

/// Divides an argument at its first `=`.
fn pair<'a>(option: &str, argument: &'a OsString) -> Result<(&'a [u8], &'a [u8]), Failure> {
    let bytes = argument.as_bytes();
    let at = bytes.iter().position(|byte| *byte == b'=').ok_or_else(|| {
        let argument = argument.to_string_lossy();
        Failure::Usage(format!("error: {option} needs a key and a value with = between them, not {argument:?}"))
    })?;
    Ok((&bytes[..at], &bytes[at + 1..]))
}

impl Transact {
    fn request(&self, keys: KeyText, options: &Options) -> Result<v1::TransactRequest, Failure> {
        let keyspace = || options.keyspace.clone();
        let mut request = v1::TransactRequest::default();
        let mut check = |key: &[u8], must: Must| -> Result<(), Failure> {
            let (key, condition) = (keys.parse(key)?, Some(v1::Condition { must: Some(must) }));
            request.checks.push(v1::RowCheck { keyspace: keyspace(), key, condition, read_at: 0 });
            Ok(())
        };
        for key in &self.if_absent {
            check(key.as_bytes(), Must::Absent(true))?;
        }
        for key in &self.if_present {
            check(key.as_bytes(), Must::Present(true))?;
        }
        for argument in &self.if_value {
            let (key, value) = pair("--if-value", argument)?;
            check(key, Must::Value(bytes_of_argument(value, options.hex)?))?;
        }
        for argument in &self.if_version {
            let (key, version) = pair("--if-version", argument)?;
            let version = std::str::from_utf8(version).ok().and_then(|version| version.parse().ok());
            let version = version.ok_or_else(|| {
                let argument = argument.to_string_lossy();
                Failure::Usage(format!("error: --if-version {argument:?}: the version after = is not a number"))
            })?;
            check(key, Must::Version(version))?;
        }
        let mut write = |op| {
            request.writes.push(v1::KeyedItem {
                keyspace: keyspace(),
                item: Some(v1::BatchItem { op: Some(op) }),
                delete_range: None,
            })
        };
        for argument in &self.put {
            let (key, value) = pair("--put", argument)?;
            let (key, value) = (keys.parse(key)?, bytes_of_argument(value, options.hex)?);
            write(batch_item::Op::Put(v1::PutRequest { key, value, ..Default::default() }));
        }
        for key in &self.del {
            let key = keys.parse(key.as_bytes())?;
            write(batch_item::Op::Delete(v1::DeleteRequest { key, ..Default::default() }));
        }
        Ok(request)
    }
}

fn key_of(write: &v1::KeyedItem) -> Bytes {
    write.item.as_ref().and_then(|item| query::key_of_item(item).ok()).cloned().unwrap_or_default()
}

/// Runs `meridian kv transact`.
pub(crate) async fn transact(
    args: &Transact,
    remote: &Remote,
    keys: KeyText,
    options: &Options,
    output: &mut Output,
) -> Result<(), Failure> {
    let request = args.request(keys, options)?;
    let reply = remote.transact(request.clone()).await?;
    let unexpected: Vec<String> =
        reply.changed_rows.iter().map(|at| keys.shown(&request.checks[*at as usize].key)).collect();
    match output.format {
        Format::Json => {
            let written = request.writes.iter().zip(&reply.writes);
            let writes: Vec<WriteView> =
                written.map(|(write, reply)| WriteView::new(keys, &key_of(write), reply)).collect();
            output.json(&json!({
                "applied": reply.applied,
                "version": reply.version,
                "writes": writes,
                "unexpected": unexpected,
            }))?;
        }
        Format::Table if reply.applied => output.line(&format!("ok, version {}", reply.version))?,
        Format::Table | Format::Plain => {}
    }
    if reply.applied {
        return Ok(());
    }
    Err(Failure::ConditionNotMet(format!("the condition on {} failed; nothing was written", unexpected.join(", "))))
}
