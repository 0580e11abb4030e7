//! The keyspace in which `meridian bench` works unless it is given one.

use crate::{commands::kv::load::signals, failure::Failure, options::Options, output::print_message, remote::Remote};
use futures_util::StreamExt as _;
use meridian_base::error::{Error, ErrorKind};
use meridian_env as env;
use meridian_proto::v1;

/// Whether the command line, a variable or a shell names a keyspace.
pub(crate) fn is_named(options: &Options) -> bool {
    let is_set = std::env::var_os("MERIDIAN_KEYSPACE").is_some_and(|name| !name.is_empty());
    options.given.keyspace || is_set || options.keyspace != "default"
}

/// Runs `work` in a new keyspace, and drops that afterwards, also after an error or Ctrl-C.
pub(crate) async fn in_own(
    options: &Options,
    work: impl AsyncFnOnce(&Options) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (remote, name, mut signals) =
        (Remote::connect(options).await?, format!("bench-{:08x}", env::random_u64() as u32), signals()?);
    match remote.create_keyspace(v1::CreateKeyspaceRequest { name: name.clone(), ..Default::default() }).await {
        Ok(_) => print_message(&format!("in the keyspace {name}, which is dropped at the end")),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let advice = "name one with --keyspace; the rows bench/… there are overwritten, and stay";
            let message = format!("this user may not create a keyspace for the benchmark: {advice}");
            return Err(Error { message: message.into(), ..error }.into());
        }
        Err(error) => return Err(error.into()),
    }
    let own = Options { keyspace: name.clone(), ..options.clone() };
    let result = tokio::select! {
        result = work(&own) => result,
        signal = signals.next() => Err(Failure::Command(128 + signal.unwrap_or_default())),
    };
    if let Err(error) = remote.drop_keyspace(v1::DropKeyspaceRequest { name: name.clone(), now: true }).await {
        print_message(&format!("warning: {}; run `meridian keyspace drop {name} --now`", error.message));
    }
    result
}
