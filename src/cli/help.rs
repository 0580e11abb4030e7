//! Keeps the help short, and understands the words that people know from other stores.

use clap::{
    Command,
    error::{ContextKind, ErrorKind},
};
use std::ffi::OsString;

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
            match try_line(&[&words[..at], &meant, &words[at + 1..]].concat()) {
                Err(error) if is_unknown(&error) => {}
                other => return other,
            }
        }
    }
    Err(error)
}
