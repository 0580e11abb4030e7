//! The prompt: reads lines from a terminal, with history and completion.
//!
//! Invariant: a completion asks the cluster for at most two pages of [`KEYS_MAX`] keys, and waits no longer than
//! [`COMPLETION_MAX`]. Without an answer nothing is completed.

use super::{
    commands, past_lines,
    place::{Place, Wanted, place},
    words::{Word, quote, split},
};
use crate::{
    failure::Failure,
    options::{Level, Options},
    output::print_message,
    remote::Remote,
};
use bytes::Bytes;
use meridian_base::{
    error::Error,
    key::{KeyKind, hex, integer_of_key},
};
use meridian_proto::v1;
use rustyline::{
    Behavior, Config, Context, Editor,
    completion::{Completer, Pair},
    error::ReadlineError,
    highlight::Highlighter,
    hint::Hinter,
    history::FileHistory,
    validate::Validator,
};
use std::{
    collections::VecDeque,
    io::{self, IsTerminal as _},
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{runtime::Handle, time::timeout};

/// Most keys that a completion asks for.
const KEYS_MAX: u64 = 50;
/// If more keys than that match, a completion proposes their folders, whose names end with this.
const DELIMITER: &[u8] = b"/";
/// Longest time for a completion. People notice more than this while they type.
const COMPLETION_MAX: Duration = Duration::from_millis(300);
/// Lines that the history keeps.
const HISTORY_LINES_MAX: usize = 1_000;

/// A terminal at which somebody types lines.
pub(super) struct Prompt {
    editor: Editor<Helper, FileHistory>,
    /// File with the history. `None` if it cannot be used.
    history: Option<PathBuf>,
    /// Lines that were pasted together with an earlier one.
    pasted: VecDeque<String>,
}

impl Prompt {
    /// Opens the terminal, and reads the history.
    pub(super) fn open(options: &Options) -> Result<Self, Failure> {
        let behavior = if io::stdout().is_terminal() { Behavior::Stdio } else { Behavior::PreferTerm };
        let config = Config::builder().max_history_size(HISTORY_LINES_MAX).map_err(failure)?.behavior(behavior).build();
        let mut editor = Editor::with_config(config).map_err(failure)?;
        let mut commands = commands();
        commands.build();
        editor.set_helper(Some(Helper { commands, options: options.clone() }));
        let mut history = past_lines::file(|name| std::env::var_os(name));
        if let Some(file) = history.take_if(|file| load(&mut editor, file).is_err()) {
            print_message(&format!("warning: {} cannot be used, so your lines are not kept", file.display()));
        }
        Ok(Self { editor, history, pasted: VecDeque::new() })
    }

    /// Reads the next line. `None`: the user leaves.
    pub(super) fn read(&mut self, options: &Options) -> Result<Option<String>, Failure> {
        if let Some(helper) = self.editor.helper_mut() {
            helper.options.keyspace.clone_from(&options.keyspace);
        }
        if self.pasted.is_empty() {
            self.pasted = match self.editor.readline(&format!("{}> ", options.keyspace)) {
                Ok(text) => lines_of(&text),
                Err(ReadlineError::Interrupted) => VecDeque::new(),
                Err(ReadlineError::Eof) => return Ok(None),
                Err(error) => return Err(failure(error)),
            };
        }
        let line = self.pasted.pop_front().unwrap_or_default();
        if past_lines::may_keep(&line) && self.editor.add_history_entry(&line).map_err(failure)? {
            // Another shell finds the line even if this one is killed.
            if let Some(Err(error)) = self.history.as_ref().map(|file| self.editor.append_history(file)) {
                print_message(&format!("warning: your lines are not kept: {error}"));
                self.history = None;
            }
        }
        Ok(Some(line))
    }

    /// Leaves out the pasted lines that have not run yet, and says so.
    pub(super) fn forget_pasted(&mut self) {
        if let count @ 1.. = std::mem::take(&mut self.pasted).len() {
            print_message(&format!("pasted lines that are not run: {count}"));
        }
    }
}

/// Divides pasted text into lines. A line break in quotes belongs to its word, and one after a backslash is left out.
fn lines_of(text: &str) -> VecDeque<String> {
    let mut lines = VecDeque::<String>::new();
    for line in text.lines() {
        match lines.back_mut().filter(|last| split(last.as_bytes()).missing.is_some()) {
            Some(open) if split(format!("{open} ").as_bytes()).missing.is_none() => {
                open.pop();
                *open += line;
            }
            Some(open) => *open += &format!("\n{line}"),
            None => lines.push_back(line.to_owned()),
        }
    }
    lines
}

fn load(editor: &mut Editor<Helper, FileHistory>, file: &Path) -> Result<(), ReadlineError> {
    past_lines::make_private(file)?;
    editor.load_history(file)
}

fn failure(error: ReadlineError) -> Failure {
    match error {
        ReadlineError::Io(error) => error.into(),
        error => Failure::Other(error.into()),
    }
}

/// Completes lines.
struct Helper {
    /// All commands, built.
    commands: clap::Command,
    options: Options,
}

/// Which of the possible words a completion has found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Listed {
    All,
    /// All, with folders in place of their keys.
    Folders,
    First,
}

impl rustyline::Helper for Helper {}
impl Highlighter for Helper {}
impl Validator for Helper {}
impl Hinter for Helper {
    type Hint = String;
}

impl Completer for Helper {
    type Candidate = Pair;

    fn complete(&self, line: &str, cursor: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        let line = &line[..cursor];
        let mut words = split(line.as_bytes()).words;
        let typed = words.pop_if(|word| word.end == cursor);
        let typed = typed.unwrap_or(Word { start: cursor, end: cursor, text: Vec::new() });
        let place = place(&self.commands, &words, &typed.text);
        let asked = timeout(COMPLETION_MAX, self.candidates(place, &typed.text));
        let (mut found, listed) = match Handle::current().block_on(asked) {
            Ok(Ok(found)) => found,
            Ok(Err(_)) | Err(_) => (Vec::new(), Listed::All),
        };
        if listed == Listed::First {
            // Keeps the editor from completing what only the listed keys have in common.
            found.push(Pair { display: "…".to_owned(), replacement: line[typed.start..].to_owned() });
        }
        if listed == Listed::All
            && let [only] = found.as_mut_slice()
        {
            only.replacement.push(' ');
        }
        Ok((typed.start, found))
    }
}

impl Helper {
    /// The words that can stand instead of the typed one, and whether these are all.
    async fn candidates(&self, place: Place, typed: &[u8]) -> Result<(Vec<Pair>, Listed), Error> {
        let mut options = self.options.clone();
        options.hex |= place.hex;
        options.keyspace = place.keyspace.unwrap_or(options.keyspace);
        let (words, listed) = match place.wanted {
            Wanted::Words(words) => (beginning_with(typed, words), Listed::All),
            Wanted::Keyspace => {
                let keyspaces = Remote::connect(&options).await?.keyspaces().await?;
                (beginning_with(typed, keyspaces.into_iter().map(|keyspace| keyspace.name)), Listed::All)
            }
            Wanted::Key => keys(&options, typed).await?,
            Wanted::Other => (Vec::new(), Listed::All),
        };
        Ok((words.into_iter().map(|word| Pair { display: word.clone(), replacement: word }).collect(), listed))
    }
}

fn beginning_with(typed: &[u8], words: impl IntoIterator<Item = String>) -> Vec<String> {
    words.into_iter().filter(|word| word.as_bytes().starts_with(typed)).collect()
}

/// The first keys or folders that begin with the typed text, as words of a line, and whether these are all.
async fn keys(options: &Options, typed: &[u8]) -> Result<(Vec<String>, Listed), Error> {
    let remote = Remote::connect(options).await?;
    let keys = remote.key_text(options).await?;
    let mut request = v1::ScanRequest {
        keyspace: options.keyspace.clone(),
        keys_only: true,
        limit: Some(KEYS_MAX + 1),
        // Any replica may answer, also one that lags: a completion is only a proposal.
        options: Some(Level::Eventual.read_options()),
        ..Default::default()
    };
    let is_integer = matches!(keys.kind, KeyKind::Integer { .. });
    if !typed.is_empty() {
        let key = keys.parse(typed)?;
        if is_integer {
            // 12 comes before 120 and 1200, with other numbers between them.
            request.range = Some(v1::KeyRange { lower: Some(v1::Bound { key, inclusive: true }), upper: None });
        } else {
            request.prefix = key;
        }
    }
    let mut rows = remote.scan(request.clone()).await?.rows;
    let mut listed = Listed::All;
    if rows.len() as u64 > KEYS_MAX {
        request.delimiter = Bytes::from_static(DELIMITER);
        // Integer keys have no folders.
        if let Ok(folders) = remote.scan(request).await {
            rows = folders.rows;
        }
        listed = if rows.len() as u64 > KEYS_MAX { Listed::First } else { Listed::Folders };
    }
    rows.truncate(KEYS_MAX as usize);
    let word = |key: &Bytes| match integer_of_key(key).filter(|_| is_integer) {
        Some(number) => number.to_string(),
        None if keys.hex => hex(key),
        None => quote(key),
    };
    let words = rows.iter().map(|row| word(&row.key));
    Ok((if is_integer { beginning_with(typed, words) } else { words.collect() }, listed))
}
