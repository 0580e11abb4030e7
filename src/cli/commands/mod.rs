//! The commands: one file or folder for each word of `meridian --help`.

pub mod backup;
pub mod bench;
pub mod cert;
pub mod check;
pub mod cluster;
pub mod deploy;
pub mod dev;
pub mod docs;
pub mod drill;
pub mod etcd;
pub mod keyspace;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod manual;
pub mod node;
pub mod partition;
pub mod quota;
pub mod shell;
pub mod start;
pub mod user;
pub mod watch;
