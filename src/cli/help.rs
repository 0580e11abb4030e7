//! Keeps the help short, and understands the words that people know from other stores.

use clap::{
    Command,
    error::{ContextKind, ErrorKind},
};
use std::{
    ffi::OsString,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
};

/// What a word may stand for, if it is no command. The first that exists at its place is taken. Commands that remove more
/// than rows have no other names.
const MEANINGS: [(&str, &[&str]); 10] = [
    ("set write", &["put", "kv put"]),
    ("read cat", &["get", "kv get"]),
    ("rm delete remove", &["del", "kv del"]),
    ("ls list range", &["list", "scan", "kv scan"]),
    ("keys", &["scan --keys-only", "kv scan --keys-only"]),
    ("import", &["load", "kv load"]),
    ("export", &["dump", "kv dump"]),
    ("stat stats info health ping", &["status", "cluster status"]),
    ("nodes members", &["node list"]),
    ("keyspaces", &["keyspace list"]),
];

/// Words of other stores that do something else than any command here, and what to do instead.
const TIPS: [(&str, &str); 5] = [
    ("exists", "`get KEY` says whether a row exists; if there is none, its exit code is 3"),
    ("expire pexpire setex psetex", "`put KEY VALUE --ttl 30s` writes a row that expires"),
    ("ttl pttl", "`get KEY` shows when a row expires"),
    ("persist", "`put KEY VALUE` without --ttl writes a row that stays"),
    ("dbsize", "`count` counts the rows"),
];
/// Words that list rows, and take the beginning of their keys as an argument.
const WITH_PATTERN: [&str; 3] = ["keys", "ls", "list"];

/// Replaces the options of every command by their names, at the end of each help. `help options` explains them, and
/// the exit codes.
pub(super) fn shortened(commands: Command) -> Command {
    let of_all = || commands.get_arguments().filter(|option| option.is_global_set());
    let names: Vec<String> = of_all().filter_map(|option| Some(format!("--{}", option.get_long()?))).collect();
    let footer =
        format!("Options of every command (`help options` explains them, and the exit codes):\n{}", names.join(" "));
    let explained = Command::new("options").about("Options of every command").override_usage("[COMMAND] [OPTIONS]");
    let explained =
        explained.args(of_all().map(|option| option.clone().global(false))).hide(true).arg_required_else_help(true);
    let explained = explained.after_help(
        commands
            .get_long_about()
            .map(ToString::to_string)
            .unwrap_or_default()
            .split_once("\n\n")
            .unwrap_or_default()
            .1
            .to_owned(),
    );
    let commands =
        commands.long_about(None).mut_args(|option| if option.is_global_set() { option.hide(true) } else { option });
    with_footer(commands, &footer).subcommand(explained)
}

/// Also limits `-h` to the first sentence about each option.
fn with_footer(command: Command, footer: &str) -> Command {
    let command = command.mut_args(|option| {
        let help = option.get_help().map(ToString::to_string).unwrap_or_default();
        match help.split_once(". ").filter(|_| option.get_long_help().is_none()) {
            Some((first, _)) => option.help(first.to_owned()).long_help(help),
            None => option,
        }
    });
    command.after_help(footer.to_owned()).mut_subcommands(|inner| with_footer(inner, footer))
}

/// Parses a line. If one of its words is no command, tries what people mean by it.
pub(super) fn parse(commands: &Command, words: &[OsString]) -> Result<clap::ArgMatches, clap::Error> {
    let try_line = |words: &[OsString]| commands.clone().try_get_matches_from(words);
    let is_unknown = |error: &clap::Error| error.kind() == ErrorKind::InvalidSubcommand;
    let error = match try_line(words) {
        Err(error) if is_unknown(&error) => error,
        Ok(matches) if matches.subcommand_name() == Some("options") => {
            return commands.clone().no_binary_name(true).try_get_matches_from(["options", "-h"]);
        }
        other => return other,
    };
    let word = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string).unwrap_or_default();
    let small = word.to_lowercase();
    let known = MEANINGS.iter().filter(|(words, _)| words.split(' ').any(|known| known == small));
    let meanings = [small.clone(), format!("kv {small}"), format!("cluster {small}")];
    let meanings = meanings.into_iter().take(if ["status", "doctor"].contains(&&*small) { 3 } else { 2 });
    let meanings: Vec<String> =
        meanings.chain(known.flat_map(|(_, all)| all.iter().map(|one| (*one).to_owned()))).collect();
    // The same word can be the value of an option before the command.
    for at in (0..words.len()).filter(|at| words[*at] == *word) {
        for meaning in &meanings {
            let meant: Vec<OsString> = meaning.split(' ').map(OsString::from).collect();
            let line = [&words[..at], &meant, &words[at + 1..]].concat();
            match try_line(&line) {
                Err(error) if is_unknown(&error) => {}
                Err(error) if WITH_PATTERN.contains(&&*small) && meaning.contains("scan") => {
                    return with_pattern(commands, &line, error);
                }
                other => return other,
            }
        }
        let is_about_rows = |command: &&[&str]| {
            let line = words[..at].iter().cloned().chain(command.iter().map(OsString::from));
            try_line(&Vec::from_iter(line)).is_ok()
        };
        if let Some((_, tip)) = TIPS.iter().find(|(words, _)| words.split(' ').any(|known| known == small))
            && [&["count"][..], &["kv", "count"]].iter().any(is_about_rows)
        {
            let message = format!("unrecognized subcommand '{word}'\n\n  tip: {tip}\n");
            return Err(clap::Error::raw(ErrorKind::InvalidSubcommand, message));
        }
    }
    Err(error)
}

/// Parses a scan again, if `error` is about an argument such as `*`, `co*` or `code/`. That is its prefix.
fn with_pattern(
    commands: &Command,
    words: &[OsString],
    mut error: clap::Error,
) -> Result<clap::ArgMatches, clap::Error> {
    let stray = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    let Some(stray) = stray.filter(|word| error.kind() == ErrorKind::UnknownArgument && !word.starts_with('-')) else {
        return Err(error);
    };
    if stray.trim_end_matches('*').contains(['*', '?', '[']) {
        let message = "a pattern can only have `*` at its end; for keys that have these characters, use --prefix\n";
        return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
    }
    // The same word can be the value of an option, or the command.
    for at in (0..words.len()).filter(|at| words[*at].to_string_lossy() == stray) {
        let mut prefix = words[at].as_bytes();
        while let [rest @ .., b'*'] = prefix {
            prefix = rest;
        }
        let option = (!prefix.is_empty()).then(|| OsString::from_vec([b"--prefix=", prefix].concat()));
        match commands.clone().try_get_matches_from([&words[..at], option.as_slice(), &words[at + 1..]].concat()) {
            Ok(matches) => return Ok(matches),
            Err(other) => error = other,
        }
    }
    Err(error)
}
