//! `meridian docs`: prints the manual, which is built into the program.
//!
//! | file | what it does |
//! |---|---|
//! | `page` | the pages, their sections and their blocks |
//! | `search` | finds entries by their names, and sections by their words |
//! | `terminal` | prints Markdown for a terminal; a pipe gets it unchanged |

mod page;
mod search;
mod terminal;

pub use page::Page;
pub(crate) use page::set_pages;

use crate::{failure::Failure, options::Format, output::Output, text::visible};
use clap::Args;
use page::{Section, pages};
use serde_json::json;

/// A search prints this many sections, and names the next ones.
const PRINTED_MAX: usize = 2;
const NAMED_MAX: usize = 15;
/// Most words of a search.
const WORDS_MAX: usize = 32;
/// These may stand around a name or a path that was copied from a message.
const PUNCTUATION: [char; 9] = ['"', '`', '\'', '.', ',', ';', ':', '(', ')'];

/// Print a page of the manual, or look up an alert, metric, finding, error or word
///
/// Without an argument, it lists the pages. Examples: `meridian docs backup`, `meridian docs operations#full-disk`, `meridian docs
/// MeridianLinkFull`, `meridian docs lost majority`. Words after the path of a page are searched in that page. It needs no cluster.
#[derive(Args, Debug)]
pub struct Docs {
    /// The name or path of a page, the name of an alert, metric, finding, error or setting, or words to search for
    #[arg(value_name = "PAGE|WORD")]
    words: Vec<String>,
}

/// A piece of the manual that is printed.
struct Found {
    section: Section,
    text: String,
}

impl Found {
    fn whole(section: Section) -> Self {
        Self { section, text: section.whole.to_owned() }
    }
}

/// Runs `meridian docs`.
///
/// # Errors
/// When the manual has nothing on the subject, or stdout cannot be written.
pub fn run(args: &Docs, output: &mut Output) -> Result<(), Failure> {
    let words = args.words.iter().flat_map(|text| text.split_whitespace()).map(|word| word.trim_matches(PUNCTUATION));
    let words: Vec<String> = words.filter(|word| !word.is_empty()).map(str::to_owned).collect();
    if words.is_empty() {
        return list(output);
    }
    if words.len() > WORDS_MAX {
        return Err(Failure::Usage(format!("error: search for at most {WORDS_MAX} words")));
    }
    let (found, further) = match look_up(&words)? {
        found if found.is_empty() => search(words)?,
        found => (found, Vec::new()),
    };
    print(&found, output)?;
    if output.format == Format::Json {
        return further.iter().try_for_each(|section| output.json(&json_of(section, section.text)));
    }
    if !further.is_empty() {
        output.line("\nAlso in:")?;
        let row = |section: &Section| vec![format!("  meridian docs {}", section.name()), section.heading.to_owned()];
        output.table(&[], further.iter().take(NAMED_MAX).map(row).collect())?;
    }
    match further.len().saturating_sub(NAMED_MAX) {
        0 => Ok(()),
        more => output.line(&format!("  and {more} more; add a word")),
    }
}

/// The page, the section or the entries that a single word names.
fn look_up(words: &[String]) -> Result<Vec<Found>, Failure> {
    let [word] = words else { return Ok(Vec::new()) };
    let (name, anchor) = word.split_once('#').unwrap_or((word, ""));
    let mut found = Vec::new();
    if let Some(page) = Page::named(name) {
        let heading = if anchor.is_empty() { page.title() } else { anchor };
        found.push(Found::whole(page.section(heading).ok_or_else(|| no_section(page, anchor))?));
    }
    for entry in search::entries(word) {
        let advice = entry.advice().map(Found::whole);
        found.push(Found { section: entry.section, text: entry.text });
        found.extend(advice);
    }
    Ok(found)
}

fn no_section(page: &'static Page, anchor: &str) -> Failure {
    let names: String = page.sections().iter().map(|section| format!("\n  {}", section.name())).collect();
    Failure::NotFound(format!("{} has no section {}. It has:{names}", page.path, visible(anchor)))
}

/// The sections to print, and those to name. A message's `"Lost majority" in docs/operate/operations.md` finds that section.
fn search(mut words: Vec<String>) -> Result<(Vec<Found>, Vec<Section>), Failure> {
    let asked = words.join(" ");
    let path_at = words.iter().position(|word| word.ends_with(".md") && Page::named(word).is_some());
    let within = path_at.and_then(|at| Page::named(&words.remove(at)));
    if within.is_some() {
        words.pop_if(|last| last == "in");
    }
    if let Some(section) = within.and_then(|page| page.section(&words.join(" "))) {
        return Ok((vec![Found::whole(section)], Vec::new()));
    }
    let mut sections = search::sections(&words, within);
    if sections.is_empty() {
        let next = search::similar(&asked)
            .map_or_else(|| "`meridian docs` lists the pages".to_owned(), |name| format!("try `meridian docs {name}`"));
        return Err(Failure::NotFound(format!("the manual has nothing on \"{}\"; {next}", visible(&asked))));
    }
    let further = sections.split_off(PRINTED_MAX.min(sections.len()));
    Ok((
        sections.into_iter().map(|section| Found { section, text: search::excerpt(section, &words) }).collect(),
        further,
    ))
}

fn json_of(section: &Section, text: &str) -> serde_json::Value {
    json!({ "name": section.name(), "path": section.page.path, "heading": section.heading, "text": text })
}

fn print(found: &[Found], output: &mut Output) -> Result<(), Failure> {
    for (index, Found { section, text }) in found.iter().enumerate() {
        if output.format == Format::Json {
            output.json(&json_of(section, text))?;
            continue;
        }
        // A page that is printed alone needs no label.
        if found.len() > 1 || text != section.page.text.trim_end() {
            let gap = if index == 0 { "" } else { "\n" };
            output.line(&format!("{gap}==> {} ({})\n", section.name(), section.page.path))?;
        }
        match output.width().filter(|_| output.format == Format::Table) {
            Some(_) => terminal::print(section.page, text, output)?,
            None => output.line(text)?,
        }
    }
    Ok(())
}

fn list(output: &mut Output) -> Result<(), Failure> {
    match output.format {
        Format::Json => pages().iter().try_for_each(|page| {
            output.json(&json!({ "name": page.name(), "path": page.path, "heading": page.title(), "part": page.part }))
        }),
        Format::Plain => pages().iter().try_for_each(|page| output.line(&page.name())),
        Format::Table => {
            let mut rows = Vec::new();
            for part in pages().chunk_by(|a, b| a.part == b.part) {
                let label = |index: usize| if index == 0 { part[0].part } else { "" }.to_owned();
                rows.extend(
                    part.iter()
                        .enumerate()
                        .map(|(index, page)| vec![label(index), page.name(), page.title().to_owned()]),
                );
            }
            output.table(&["PART", "PAGE", "TITLE"], rows)?;
            output.sentence(
                "`meridian docs PAGE` prints a page. `meridian docs WORD` looks up a name, or searches all pages",
            )
        }
    }
}
