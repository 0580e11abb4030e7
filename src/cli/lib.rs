//! The command line of the `meridian` binary.
//!
//! Each group of commands has a file or folder in [`commands`]. A command turns its arguments into requests of the API, and the
//! answers into text; all rules of the system are elsewhere. For example, `meridian kv get apple` runs as follows:
//!
//! 1. [`main()`] reads the arguments and the `MERIDIAN_*` variables. [`options`] has the options that every command
//!    takes.
//! 2. [`commands::kv`] connects through [`remote`], and turns `apple` into the stored key by [`text`].
//! 3. The answer goes to standard output through [`output`], in the format of `--output`. [`output::views`] has its form in
//!    JSON.
//! 4. An error goes to standard error, and [`failure`] turns it into an exit code.

mod amounts;
pub mod commands;
mod confirm;
pub mod failure;
pub mod files;
mod forced_stop;
mod help;
pub mod kept;
pub mod names;
mod open_files;
pub mod options;
pub mod output;
pub mod past;
mod profile;
pub mod remote;
pub mod row_end;
mod signals;
mod supervise;
pub mod text;

use clap::{Arg, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use failure::Failure;
use meridian_node::config::VARIABLE_PREFIX;
use options::{Format, Options};
use output::{Output, print_message};
use std::process::ExitCode;

/// How many tasks Tokio runs before it looks at sockets and timers again. With Tokio's default of 61, a loaded node
/// accepts a tenth fewer plain gRPC puts, because it answers fewer of the requests that arrived together in one write.
const EVENT_INTERVAL: u32 = 512;
/// A thread of the blocking pool ends after this time without work. Only then does the allocator get its pages back.
const IDLE_THREAD_MAX: std::time::Duration = std::time::Duration::from_secs(2);

/// A strongly consistent, distributed, in-memory key-value store with range queries.
///
/// Exit codes: 0 done, 1 error, 2 wrong usage, 3 not found, 4 condition not met, 5 cluster unavailable, 6 outcome of a
/// write unknown, 7 drill without a verdict, 8 backup, restore or check done in part, 9 damage found. `lock` and
/// `lease run` return the exit code of their command.
#[derive(Parser, Debug)]
#[command(name = "meridian", version = meridian_base::version::of_build(), max_term_width = 100)]
pub struct Cli {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run a whole cluster in this process, to try Meridian
    Dev(commands::dev::Dev),
    Deploy(Box<commands::deploy::Deploy>),
    Start(Box<commands::start::Start>),
    /// Form a new cluster from nodes that have been started, unless it exists
    Init(commands::cluster::Init),
    /// Create, list, show, alter, limit, drop and restore keyspaces
    #[command(subcommand)]
    Keyspace(commands::keyspace::Command),
    /// Read and write rows: get, put, del, scan, load, dump and more
    #[command(subcommand)]
    Kv(commands::kv::Command),
    Lock(commands::lock::Lock),
    /// Keep rows for as long as a command runs
    #[command(subcommand)]
    Lease(commands::lease::Command),
    Watch(commands::watch::Watch),
    Shell(commands::shell::Shell),
    /// Make, list, check, restore and remove backups
    #[command(subcommand)]
    Backup(Box<commands::backup::Command>),
    /// Show the state of the cluster and its problems; upgrade, encrypt or recover it
    #[command(subcommand)]
    Cluster(commands::cluster::Command),
    /// List, drain, remove and replace nodes
    #[command(subcommand)]
    Node(commands::node::Command),
    /// List, explain, split, merge and recover partitions
    #[command(subcommand)]
    Partition(commands::partition::Command),
    /// Manage users: what they may do, and the tokens that prove who they are
    #[command(subcommand)]
    User(commands::user::Command),
    /// Make the certificates with which nodes prove who they are
    #[command(subcommand)]
    Cert(commands::cert::Command),
    /// List, import and prepare the stores that programs reach with etcd's API
    #[command(subcommand)]
    Etcd(commands::etcd::Command),
    /// Measure throughput and latency, in a keyspace of its own unless --keyspace names one
    #[command(subcommand)]
    Bench(commands::bench::Command),
    /// Check recorded histories for broken promises
    Check(commands::check::Check),
    Drill(Box<commands::drill::Drill>),
    Docs(commands::docs::Docs),
    Completions(commands::manual::Completions),
    Man(commands::manual::Man),
    /// Print the version
    Version,
}

/// Runs the command line of this process. `manual` comes from [`include_manual!`].
pub fn main(manual: &'static [commands::docs::Page]) -> ExitCode {
    commands::docs::set_pages(manual);

    let matches = parse_arguments().unwrap_or_else(|error| error.exit());
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    cli.options.complete(&matches);
    if !matches!(cli.command, Command::Start(_)) && !supervise::keeper::is_this_process() {
        let variables: Vec<_> = std::env::vars_os().collect();
        for warning in commands::start::config::misspelt_options(&variables) {
            print_message(&format!("warning: {warning}"));
        }
    }

    // These can run a user's command, which keeps the user's limit: `select` fails with high descriptors.
    if !matches!(cli.command, Command::Lock(_) | Command::Lease(_) | Command::Shell(_)) {
        meridian_env::os::raise_open_files_limit();
    }

    #[cfg(debug_assertions)]
    if let Err(error) = meridian_base::plant::set_from_env() {
        print_message(&error.to_string());
        return ExitCode::from(failure::USAGE);
    }
    let mut output = Output::stdout(cli.options.output);
    let runtime = runtime_for(&mut cli.command);
    let result = runtime.and_then(|runtime| runtime.block_on(Box::pin(run_and_close(cli, &mut output))));
    // Also prints what a command wrote before it failed.
    let flushed = output.flush();
    let result = result.and(flushed);
    let code = match result {
        Ok(()) => ExitCode::from(failure::OK),
        Err(failure) => {
            if !failure.is_silent() {
                print_message(&failure.to_string());
            }
            ExitCode::from(failure.exit_code())
        }
    };
    meridian_telemetry::flush_logs();
    code
}

/// Parses the arguments of this process.
///
/// Each walk through all commands takes longer than a get. So the help is only prepared for a line that needs it.
fn parse_arguments() -> Result<clap::ArgMatches, clap::Error> {
    let words = Vec::from_iter(std::env::args_os());
    let has_empty_variable = std::env::vars_os()
        .any(|(name, value)| value.is_empty() && name.to_string_lossy().starts_with(VARIABLE_PREFIX));
    let commands = || if has_empty_variable { without_empty_variables(Cli::command()) } else { Cli::command() };
    commands().try_get_matches_from(&words).or_else(|_| help::parse(&help::shortened(commands()), &words))
}

/// Makes clap ignore empty variables. It would otherwise read them as options with wrong values.
fn without_empty_variables(command: clap::Command) -> clap::Command {
    let is_empty = |arg: &Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    let command = command.mut_args(|arg| if is_empty(&arg) { arg.env(None::<&'static str>) } else { arg });
    command.mut_subcommands(without_empty_variables)
}

fn runtime_for(command: &mut Command) -> Result<tokio::runtime::Runtime, Failure> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if let Command::Start(start) = command
        && let Some(threads) = start.prepare()?
    {
        runtime.worker_threads(threads);
    }
    let runtime = runtime.event_interval(EVENT_INTERVAL).thread_keep_alive(IDLE_THREAD_MAX).enable_all().build()?;
    if matches!(command, Command::Start(_) | Command::Dev(_)) {
        commands::start::allocator::return_freed_memory(&runtime)?;
    }
    Ok(runtime)
}

async fn run_and_close(cli: Cli, output: &mut Output) -> Result<(), Failure> {
    let last_client = cli.options.last_client.clone();
    let result = run(cli, output).await;
    last_client.close().await;
    result
}

async fn run(cli: Cli, output: &mut Output) -> Result<(), Failure> {
    let Cli { options, command } = cli;
    match command {
        Command::Dev(args) => Box::pin(commands::dev::run(args, &options, output)).await,
        Command::Deploy(args) => commands::deploy::run(&args, output),
        Command::Start(args) => Box::pin(commands::start::run(*args, output)).await,
        Command::Init(args) => Box::pin(commands::cluster::init(&args, &options, output)).await,
        Command::Keyspace(command) => Box::pin(commands::keyspace::run(command, &options, output)).await,
        Command::Kv(command) => Box::pin(commands::kv::run(command, &options, output)).await,
        Command::Lock(args) => Box::pin(commands::lock::run(&args, &options)).await,
        Command::Lease(command) => Box::pin(commands::lease::run(&command, &options)).await,
        Command::Watch(args) => Box::pin(commands::watch::run(&args, &options, output)).await,
        Command::Shell(args) => Box::pin(commands::shell::run(&args, &options)).await,
        Command::Backup(command) => Box::pin(commands::backup::run(&command, &options, output)).await,
        Command::Cluster(command) => Box::pin(commands::cluster::run(&command, &options, output)).await,
        Command::Node(command) => Box::pin(commands::node::run(&command, &options, output)).await,
        Command::Partition(command) => Box::pin(commands::partition::run(&command, &options, output)).await,
        Command::User(command) => Box::pin(commands::user::run(&command, &options, output)).await,
        Command::Cert(command) => commands::cert::run(&command, output),
        Command::Etcd(command) => Box::pin(commands::etcd::run(&command, &options, output)).await,
        Command::Bench(command) => Box::pin(commands::bench::run(command, &options, output)).await,
        Command::Check(args) => commands::check::run(&args, output),
        Command::Drill(args) => Box::pin(commands::drill::run(*args, &options, output)).await,
        Command::Docs(args) => commands::docs::run(&args, output),
        Command::Completions(args) => commands::manual::completions(&args, Cli::command(), output),
        Command::Man(args) => commands::manual::man(&args, Cli::command()),
        Command::Version => match output.format {
            Format::Json => output.json(&serde_json::json!({ "version": meridian_base::version::of_build() })),
            Format::Table | Format::Plain => output.line(&format!("meridian {}", meridian_base::version::of_build())),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(std::iter::once("meridian").chain(line.split_whitespace()))
    }

    #[test]
    fn the_commands_are_well_formed() {
        Cli::command().debug_assert();
    }

    fn parse_loosely(line: &str) -> Result<String, clap::Error> {
        let words: Vec<_> = std::iter::once("meridian").chain(line.split(' ')).map(Into::into).collect();
        let matches = help::parse(&help::shortened(Cli::command()), &words)?;
        let path = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
        Ok(path.map(|(name, _)| name).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn common_words_lead_to_their_commands() {
        for (line, command) in [
            ("get k", "kv get"),
            ("GET k", "kv get"),
            ("--keyspace set set k v", "kv put"),
            ("kv set k v", "kv put"),
            ("rm k", "kv del"),
            ("kv delete k", "kv del"),
            ("ls --prefix a", "kv scan"),
            ("keyspace ls", "keyspace list"),
            ("status -o json", "cluster status"),
            ("load rows.csv", "kv load"),
        ] {
            assert_eq!(parse_loosely(line).unwrap(), command, "{line}");
        }
        for line in ["keyspace rm orders", "node delete n1", "upgrade", "nonsense"] {
            assert_eq!(parse_loosely(line).unwrap_err().exit_code(), 2, "{line}");
        }
        assert!(parse_loosely("get").unwrap_err().to_string().contains("meridian kv get"));
    }

    #[test]
    fn the_help_is_short_and_ends_with_the_options_of_every_command() {
        for (line, lines_max) in [("help", 38), ("-h", 38), ("kv get -h", 24), ("kv load -h", 34), ("start -h", 50)] {
            let help = parse_loosely(line).unwrap_err().to_string();
            assert!(help.lines().count() <= lines_max, "{line}: {help}");
            assert!(
                help.matches("--ca-file").count() == 1 && help.trim_end().ends_with("--token-file"),
                "{line}: {help}"
            );
        }
        for line in ["help options", "options", "options --hex"] {
            assert!(parse_loosely(line).unwrap_err().to_string().contains("MERIDIAN_CA_FILE"), "{line}");
        }
    }

    #[test]
    fn the_documented_commands_are_accepted() {
        for line in [
            "dev",
            "dev --demo",
            "dev --tls certs/node",
            "dev --nodes 5 --base-port 7300 --data d --down-after 30s",
            "start --data d --listen 0.0.0.0:7170 --advertise n1:7170 --join n2:7170,n3:7170 --http 0.0.0.0:7270",
            "start --config node.toml --zone a --weight 2 --down-after 2m --storage memory --set raft.heartbeat_ms=100 --check",
            "start --tls /etc/meridian/tls --tls-name node.example --insecure",
            "start --insecure=false --data d",
            "init --replicas 3",
            "init --feature-level 1",
            "init --replicas 3 --tls certs/node",
            "kv get k --ca-file ca.crt",
            "keyspace create ids --keys integer --max 100000 --layout ordered --replicas 3 --partitions 16",
            "keyspace create names --split-at g,n --tolerate 1",
            "keyspace list",
            "keyspace show ids",
            "keyspace drop ids",
            "kv put k v --if-absent --return-previous",
            "kv put k --value-file -",
            "kv put k v --ttl 30s",
            "lock report -- make report",
            "lock report --ttl 5s --wait-max 1m --keyspace jobs -- true",
            "lease run --ttl 10s --put web/1=10.0.0.1:80 --put web/1/zone=a -- ./serve --port 80",
            "kv get k --consistency bounded=200ms --degrade -o json",
            "kv get -5 --keyspace ids",
            "kv get --hex 00ff --consistency eventual --no-confirm-absent",
            "kv del k --must-exist",
            "kv del --prefix a",
            "kv del --all",
            "kv get k --raw",
            "kv cas k new --if-value old",
            "kv cas k --delete --if-version 12",
            "kv incr k",
            "kv incr k -5",
            "kv scan --from a --to c --inclusive --reverse --limit 10 --keys-only",
            "kv scan --prefix python3- -o plain --skip-unavailable --show-reads --explain",
            "kv count --from 10 --to 20",
            "kv load rows.tsv --raw --concurrency 16",
            "kv load - --format jsonl",
            "kv load rows.txt --quoted --separator ; --from-line 3 --patience 10s",
            "kv dump",
            "kv dump rows.jsonl --prefix a",
            "watch --prefix svc/ --previous -o json",
            "watch svc/a --limit 1 --keys-only",
            "watch --start a --end b --from 01ab",
            "shell --keyspace names --stop-on-error",
            "cluster status -o json",
            "cluster upgrade",
            "cluster upgrade --dry-run -o json",
            "--endpoints a:1,b:2 node list",
            "node drain n3 --dry-run -o json",
            "node decommission 3 --no-wait",
            "node decommission n3 --wait --wait-max 5m",
            "node resume n3",
            "partition list --keyspace ids",
            "partition show 500 --keyspace ids",
            "partition why p7",
            "partition merge p7 --with p8 -o json",
            "partition recover p7",
            "partition recover p7 --accept-data-loss --from n2 -o json",
            "cluster doctor",
            "cluster encrypt --anyway --tls certs/node",
            "cluster doctor --if-lost n2,n5 -o json",
            "user list -o json",
            "user add shop --write orders --read catalog/eu- --tls certs/node",
            "user add audit --read * --expires 90d",
            "user add other --like shop",
            "user set shop --write orders --admin catalog",
            "user token shop --expires 12h -o json",
            "user add shop --write orders --save shop.token",
            "user token shop --save shop.token --overwrite",
            "user revoke shop --token 5f3a",
            "user revoke anonymous --anyway",
            "kv get k --ca-file ca.crt --token-file shop.token",
            "cert new certs n1 n2 *.example.com 10.0.0.1 -o json",
            "cert node certs n4",
            "cert user certs kube-apiserver",
            "etcd advance --revision 80000000",
            "etcd import https://old:2379 --source-cacert ca.crt --source-user root --store t1 --follow",
            "cert renew certs",
            "cert renew certs --finish",
            "cert renew certs --keep-ca",
            "bench mixed --clients 8 --seconds 1 --read-percent 50 -o json",
            "bench scan --rows 10 --keys 100",
            "bench put --unary --clients 8",
            "check out",
            "check out/history.jsonl other.jsonl --workload levels -o json",
            "drill",
            "drill --seconds 40 --faults kill,partition --workload register,bank --nodes 3 --replicas 3 --seed 7 --out d",
            "drill --hours 0.5 --faults none --netns",
            "drill --tls --seconds 300",
            "drill --endpoints a:1,b:2 --tls certs/node",
            "drill --endpoints a:1,b:2 --consistency bounded=200ms -o json",
            "completions zsh",
            "man target/man",
            "version",
        ] {
            assert!(parse(line).is_ok(), "{line}: {}", parse(line).unwrap_err());
        }
    }

    #[test]
    fn the_usage_of_each_command_names_the_key_before_the_value() {
        for command in ["get", "put", "del", "cas", "incr"] {
            let help = parse(&format!("kv {command} --help")).unwrap_err().to_string();
            let usage = help.lines().find(|line| line.starts_with("Usage:")).unwrap().replace("<KEY|", "<KEY> ");
            let first = usage.split(['<', '[']).nth(2).unwrap();
            assert!(first.starts_with("KEY>"), "{usage}");
        }
    }

    #[test]
    fn wrong_arguments_are_usage_errors() {
        for line in [
            "",
            "kv",
            "kv get",
            "kv put k",
            "kv put k v --value-file f",
            "kv put k v --if-absent --if-present",
            "kv put k v --ttl 30",
            "user token shop --overwrite",
            "cert renew certs --keep-ca --finish",
            "lock report",
            "lock -- true",
            "lease run -- true",
            "kv cas k v",
            "kv cas k v --delete --if-absent",
            "kv cas k --if-absent",
            "kv del",
            "kv del k --prefix a",
            "kv del --all --from a",
            "kv del --inclusive",
            "kv scan --limit 0",
            "kv scan --offset 1 --delimiter /",
            "kv scan --inclusive",
            "watch k --prefix a",
            "watch --limit 0",
            "kv get k --consistency strong",
            "kv get k --consistency bounded",
            "kv get k --endpoints nowhere",
            "kv get k --deadline 5",
            "kv incr k x",
            "dev --nodes 0",
            "init --feature-level 0",
            "node drain",
            "node drain n0",
            "node decommission all",
            "drill --faults meteor",
            "drill --workload everything",
            "drill --hours 1 --seed 7",
            "bench get --clients 0",
            "partition why seven",
            "user",
            "user add shop",
            "user set shop",
            "user add shop --read orders --expires 90",
            "cert new certs",
            "cert new certs n1:7170",
            "partition recover --accept-data-loss",
            "partition recover p7 --from p2",
            "cluster doctor --if-lost p2",
            "check",
            "check out --workload other",
        ] {
            let error = parse(line).expect_err(line);
            assert_eq!(error.exit_code(), i32::from(failure::USAGE), "{line}");
        }
    }
}
