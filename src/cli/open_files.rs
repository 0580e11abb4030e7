//! Warns if a command that runs a whole cluster may run out of descriptors.

use crate::output::print_message;

/// For the runtime, the clients and the files of the command itself.
const FOR_COMMAND: u64 = 64;
/// For each ordered pair of nodes: the command holds both ends of their connections.
const FOR_PAIR: u64 = 8;

/// `further` is what the command needs beside its nodes.
pub(crate) fn warn_if_few(nodes: u64, further: u64) {
    let needed = FOR_COMMAND + FOR_PAIR * nodes * nodes + further;
    let limit = meridian_env::os::open_files_limit();
    if limit < needed {
        print_message(&format!(
            "warning: the system allows only {limit} open files, and this command may need {needed}: raise `ulimit -Hn`, or use fewer nodes"
        ));
    }
}
