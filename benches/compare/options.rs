//! The options of the command line.

use crate::system::Way;
use clap::Parser;
use std::path::PathBuf;

/// Meridian beside other systems
#[derive(Parser, Debug)]
#[command(name = "cargo bench --bench compare --")]
pub(crate) struct Options {
    /// One short round of the most important workloads
    #[arg(long)]
    pub(crate) quick: bool,
    /// Also measure memory, puts during a long scan, and watches, which takes long
    #[arg(long)]
    pub(crate) long: bool,
    /// Measure only a bare gRPC stream for each client, and print its rounds as JSON
    #[arg(long)]
    pub(crate) floor: bool,
    /// Given by --floor to its server
    #[arg(long, hide = true)]
    pub(crate) serve_floor: Option<String>,
    /// Only these systems and clients (default: all that are installed)
    #[arg(long, value_name = "WAY,…", value_delimiter = ',')]
    pub(crate) only: Vec<Way>,
    /// Only these workloads (default: all)
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub(crate) workloads: Vec<String>,
    /// Rounds of each workload; each system has its turn in every round
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub(crate) rounds: u64,
    /// Length of a round
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub(crate) seconds: u64,
    /// Clients, each with one request in flight
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) clients: u32,
    /// Rows that each system has at the beginning
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(2_000..=100_000_000))]
    pub(crate) rows: u64,
    /// Length of values
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=100_000))]
    pub(crate) value_bytes: u32,
    /// Rows for the measurements of --long, of 16 + 100 bytes
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(10_000..=100_000_000))]
    pub(crate) long_rows: u64,
    /// Operations per second of the workloads at a fixed rate
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rate: u32,
    /// Partitions of Meridian's keyspace
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub(crate) partitions: u64,
    /// Encrypt the connections of Meridian, with the certificates in this folder (`meridian cert new` makes them)
    #[arg(long, value_name = "DIR")]
    pub(crate) tls: Option<PathBuf>,
    /// Directory for data and results; it should be on the disk that is to be measured
    #[arg(long, default_value = "target/compare", value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Binary of Meridian (default: the one that was just built)
    #[arg(long, value_name = "FILE", default_value = env!("CARGO_BIN_EXE_meridian"))]
    pub(crate) binary: PathBuf,
    /// Given by cargo bench; without it nothing is run
    #[arg(long, hide = true)]
    pub(crate) bench: bool,
}
