//! Makes the allocator of a node in a small container return freed memory sooner.
//!
//! mimalloc keeps freed pages for a second. A crowd of clients frees tens of megabytes in that time, which is the whole reserve of
//! such a node. Without `unsafe`, only a variable changes that delay, and mimalloc reads it before `main`. So the process executes
//! its program once more. It keeps its id, its files and its signals.

use std::{
    convert::Infallible,
    env,
    ffi::{CString, OsString},
    os::unix::ffi::OsStringExt as _,
};

const DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";
/// Even 50 ms keep 30 MiB beside a crowd. No delay costs no measurable CPU time, because steady loads reuse their pages.
const DELAY_MS: &str = "0";

/// To be called before the process has read any input. It returns if nothing has to change, or if the program cannot be executed.
pub(crate) fn tune_allocator() {
    if env::var_os(DELAY_VARIABLE).is_none() && meridian_server::is_small_process() {
        execute_again();
    }
}

fn execute_again() -> Option<Infallible> {
    let c_string = |text: OsString| CString::new(text.into_vec()).ok();
    let words: Vec<CString> = env::args_os().map(c_string).collect::<Option<_>>()?;

    // After `ld.so meridian start`, the program of this process is the loader, which has had further words.
    let line = meridian_env::os::command_line()?;
    if !words.iter().flat_map(CString::as_bytes_with_nul).eq(&line) {
        return None;
    }

    let variables = env::vars_os().chain([(DELAY_VARIABLE.into(), DELAY_MS.into())]);
    let assignment = |(name, value)| c_string(OsString::from_iter([name, OsString::from("="), value]));
    let variables: Vec<CString> = variables.map(assignment).collect::<Option<_>>()?;
    nix::unistd::execve(&c_string(env::current_exe().ok()?.into())?, &words, &variables).ok()
}
