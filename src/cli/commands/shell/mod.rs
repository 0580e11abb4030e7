//! `meridian shell`: runs the commands that somebody types, or those of a script, over one connection.
//!
//! | part | job |
//! |---|---|
//! | `words` | divides a line into words |
//! | `Line` | turns words into a command, by the definition of the command line |
//! | `prompt` | reads lines from a terminal, with `history` and completion |
//! | `place` | says what can be completed |
//! | `signals` | ends the shell when it is told to end |
//!
//! Invariants:
//! * a command does the same as on the command line, and prints the same;
//! * a failed command does not end the shell. In a script, the exit code is that of the first one.

mod past_lines;
mod place;
mod prompt;
mod signals;
mod words;

use super::kv;
use crate::{
    Command,
    failure::{self, Failure},
    help,
    kept::Kept,
    options::Options,
    output::{Output, print_message},
    remote::Remote,
    without_empty_variables,
};
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use meridian_env::Scope;
use meridian_tls::text;
use prompt::Prompt;
use signals::Signals;
use std::{
    ffi::OsString,
    io::{self, BufRead, BufReader, IsTerminal as _},
    os::unix::ffi::OsStringExt as _,
};
use tokio::task::block_in_place;

/// Longest line of a script. The longest value fits in, also if each of its bytes is written as an escape.
const LINE_BYTES_MAX: u64 = 16 << 20;
/// Commands that cannot run within a shell, because they use signals and logs of the whole process.
const ALONE: [&str; 4] = ["dev", "start", "drill", "shell"];
/// Commands that nobody needs in a shell. They work, but the help leaves them out.
const HIDDEN: [&str; 5] = ["completions", "man", "check", "cert", "init"];

/// Type commands at a prompt, or run those of a script
///
/// The commands are those of the command line, without the words `meridian` and `kv`, such as `get user/1`. `use KEYSPACE`
/// changes the keyspace, `help` lists the commands, and `exit` or Ctrl-D ends the shell. Ctrl-C ends only the command that
/// runs.
///
/// If standard input is no terminal, its lines are run as a script. The exit code is that of the first line that fails.
#[derive(Args, Debug)]
pub struct Shell {
    /// End a script at the first line that fails
    #[arg(long)]
    stop_on_error: bool,
}

/// A line of the shell. Its first word is the command.
#[derive(Parser, Debug)]
#[command(name = "", no_binary_name = true, max_term_width = 100)]
#[command(about = "`help COMMAND` shows the options of a command")]
struct Line {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    command: Typed,
}

#[derive(Subcommand, Debug)]
enum Typed {
    #[command(flatten)]
    Rows(kv::Command),
    #[command(flatten)]
    Other(Command),
    /// Change the keyspace for the next commands
    Use {
        /// Name of the keyspace
        keyspace: String,
    },
    /// Clear the screen
    #[command(hide = true)]
    Clear,
    /// End the shell
    #[command(alias = "quit")]
    Exit,
}

/// The definition of all lines.
fn commands() -> clap::Command {
    let hide = |commands: clap::Command, name: &&str| commands.mut_subcommand(name, |command| command.hide(true));
    without_empty_variables(ALONE.iter().chain(&HIDDEN).fold(Line::command(), hide))
}

/// Whether a command ends by itself after Ctrl-C, in an orderly way.
fn handles_signals(command: &Command, options: &Options) -> bool {
    if let Command::Bench(bench) = command {
        return bench.has_own_keyspace(options);
    }
    matches!(command, Command::Watch(_) | Command::Lock(_) | Command::Lease(_) | Command::Kv(kv::Command::Load(_)))
}

/// What comes after a line.
#[derive(PartialEq, Eq, Debug)]
enum Next {
    Line,
    End,
}

/// Runs `meridian shell`.
///
/// # Errors
/// When the terminal or the script cannot be read, and that of the first line of a script that failed.
pub async fn run(args: &Shell, options: &Options) -> Result<(), Failure> {
    let is_script = !io::stdin().is_terminal();
    let kept = Kept::default();
    let options = Options { kept: Some(kept.clone()), ..options.clone() };
    let mut session = Session { options, kept, signals: Signals::new(is_script)? };
    if is_script { session.run_script(args.stop_on_error).await } else { session.run_prompt().await }
}

/// A shell that runs.
struct Session {
    /// Options of all lines that do not set others.
    options: Options,
    /// The connection of all lines.
    kept: Kept,
    signals: Signals,
}

impl Session {
    async fn run_prompt(&mut self) -> Result<(), Failure> {
        let mut prompt = Prompt::open(&self.options)?;
        print_message("`help` lists the commands, Tab completes them, and Ctrl-D ends the shell");
        if let Err(error) = Remote::connect(&self.options).await {
            print_message(&Failure::from(error).to_string());
        }
        loop {
            let options = &self.options;
            let Some(line) = self.signals.while_waiting(|| block_in_place(|| prompt.read(options)))? else {
                return Ok(());
            };
            let result = self.run_line(line.as_bytes()).await;
            if result
                .as_ref()
                .is_err_and(|failure| is_use(line.as_bytes()) || failure.exit_code() == signals::INTERRUPTED)
            {
                prompt.forget_pasted();
            }
            match result {
                Ok(Next::Line) => {}
                Ok(Next::End) => return Ok(()),
                Err(failure) if self.ends_shell(&failure) => return Err(failure),
                Err(failure) if failure.is_silent() => {}
                Err(failure) => print_message(&failure.to_string()),
            }
        }
    }

    async fn run_script(&mut self, stop_on_error: bool) -> Result<(), Failure> {
        // Nothing is read ahead, because a command such as `kv load -` takes the lines behind its own.
        let mut script = BufReader::with_capacity(1, text::decoded(io::stdin(), None));
        let mut first = Ok(());
        for number in 1_u64.. {
            let Some(line) = self.signals.while_waiting(|| block_in_place(|| read_line(&mut script)))? else { break };
            let failure = match self.run_line(&line).await {
                Ok(Next::Line) => continue,
                Ok(Next::End) => break,
                Err(failure) => failure,
            };
            if !failure.is_silent() {
                print_message(&format!("line {number}: {failure}"));
            }
            if self.ends_shell(&failure) {
                return Err(failure);
            }
            if first.is_ok() {
                first = Err(Failure::Command(failure.exit_code()));
            }
            if stop_on_error || is_use(&line) {
                break;
            }
        }
        first
    }

    /// Whether no further line can be run.
    fn ends_shell(&self, failure: &Failure) -> bool {
        matches!(failure, Failure::OutputClosed) || self.signals.ended().is_some()
    }

    async fn run_line(&mut self, line: &[u8]) -> Result<Next, Failure> {
        let words::Words { words, missing } = words::split(line);
        if let Some(missing) = missing {
            return Err(Failure::Usage(format!("error: the line ends without {missing}")));
        }
        let mut words: Vec<OsString> = words.into_iter().map(|word| OsString::from_vec(word.text)).collect();
        // Copied from a document.
        if words.first().is_some_and(|word| word == "meridian") {
            words.remove(0);
        }
        if words.is_empty() {
            return Ok(Next::Line);
        }
        let Line { options, command } = match parse(words, &self.options) {
            Ok(line) => line,
            // The help is no error.
            Err(error) if error.exit_code() == 0 => return Ok(error.print().map(|()| Next::Line)?),
            Err(error) => return Err(Failure::Usage(error.to_string().trim_end().to_owned())),
        };
        match command {
            Typed::Rows(command) => self.run_command(Command::Kv(command), options).await?,
            Typed::Other(command) => self.run_command(command, options).await?,
            Typed::Use { keyspace } => {
                Remote::connect(&options).await?.keyspace(&keyspace).await?;
                self.options.keyspace = keyspace;
            }
            Typed::Clear if io::stdout().is_terminal() => {
                let mut output = Output::stdout(options.output);
                output.raw(b"\x1b[H\x1b[2J").and_then(|()| output.flush())?;
            }
            Typed::Clear => {}
            Typed::Exit => return Ok(Next::End),
        }
        Ok(Next::Line)
    }

    async fn run_command(&mut self, command: Command, options: Options) -> Result<(), Failure> {
        if let Command::Dev(_) | Command::Start(_) | Command::Drill(_) | Command::Shell(_) = command {
            let message = format!("error: {} do not run within a shell; use another terminal", ALONE.join(", "));
            return Err(Failure::Usage(message));
        }
        let handles_signals = handles_signals(&command, &options);
        let mut output = Output::stdout(options.output);
        let cli = crate::Cli { options, command };
        // The command may start tasks, which end with it.
        let tasks = Scope::random();
        let running = Box::pin(tasks.run(crate::run(cli, &mut output)));
        let result = self.signals.run(running, handles_signals).await;
        let code = result.as_ref().map_or_else(Failure::exit_code, |()| failure::OK);
        if ![failure::OK, failure::USAGE, failure::NOT_FOUND, failure::CONDITION_NOT_MET].contains(&code) {
            tasks.abort_all();
            // The connection needs its tasks.
            self.kept.forget();
        }
        // Also prints what a command wrote before it failed.
        let flushed = output.flush();
        result.and(flushed)
    }
}

/// Whether a line changes the keyspace. If it fails, the lines behind it are meant for another keyspace than the present one.
fn is_use(line: &[u8]) -> bool {
    words::split(line).words.first().is_some_and(|word| word.text.eq_ignore_ascii_case(b"use"))
}

/// Turns the words of a line into a command. Options that the line does not give are those of the shell.
fn parse(words: Vec<OsString>, shell: &Options) -> Result<Line, clap::Error> {
    let matches = help::parse(&help::shortened(commands()), &words)?;
    let mut line = Line::from_arg_matches(&matches)?;
    line.options.complete(&matches);
    line.options.inherit(shell, &matches);
    Ok(line)
}

/// The next line of a script.
fn read_line(script: impl BufRead) -> Result<Option<Vec<u8>>, Failure> {
    let mut line = Vec::new();
    let read = script.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    if read as u64 == LINE_BYTES_MAX {
        return Err(Failure::Usage("error: a line of the script is longer than 16 MiB".to_owned()));
    }
    Ok((read > 0).then_some(line))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Cli,
        options::{Format, Level},
    };

    fn words(line: &str) -> Vec<OsString> {
        words::split(line.as_bytes()).words.into_iter().map(|word| OsString::from_vec(word.text)).collect()
    }

    #[test]
    fn the_commands_are_well_formed() {
        commands().debug_assert();
    }

    #[test]
    fn a_line_has_the_options_of_the_shell_unless_it_gives_others() {
        let shell = "meridian shell --keyspace a --endpoints n1:1,n2:1 -o json --hex --deadline 7s --consistency lease \
                     --tls t --tls-name n --ca-file c --token-file f";
        let matches = Cli::command().get_matches_from(words(shell));
        let mut shell = Cli::from_arg_matches(&matches).unwrap().options;
        shell.complete(&matches);
        let same = parse(words("get 00"), &shell).unwrap().options;
        let given = same.given;
        assert_eq!(format!("{same:?}"), format!("{:?}", Options { given, ..shell.clone() }));
        let other = parse(words("kv get k --keyspace b -o plain --consistency eventual"), &shell).unwrap().options;
        assert_eq!((other.keyspace.as_str(), other.output, other.consistency), ("b", Format::Plain, Level::Eventual));
        assert_eq!((other.endpoints.len(), other.hex, other.given.keyspace), (2, true, true));
    }

    #[test]
    fn lines_are_commands_without_their_first_words() {
        let shell = Cli::try_parse_from(["meridian", "shell"]).unwrap().options;
        let typed = |line: &str| parse(words(line), &shell).map(|line| line.command);
        assert!(matches!(typed("get user/1"), Ok(Typed::Rows(kv::Command::Get(_)))));
        assert!(matches!(typed("kv get user/1"), Ok(Typed::Other(Command::Kv(kv::Command::Get(_))))));
        assert!(matches!(typed("keyspace list"), Ok(Typed::Other(Command::Keyspace(_)))));
        assert!(matches!((typed("quit"), typed("exit")), (Ok(Typed::Exit), Ok(Typed::Exit))));
        assert!(typed("use").is_err_and(|error| error.exit_code() == 2));
        assert!(typed("help").is_err_and(|error| error.exit_code() == 0 && error.to_string().contains("scan")));
    }
}
