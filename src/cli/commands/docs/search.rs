//! Finds the entry for a name, and the sections with some words.

use super::page::{Block, Page, Section, blocks, pages};
use std::cmp::Reverse;

/// The pages that list names. Each row of their tables, and each item of the page of errors, is an entry.
const REFERENCES: [&str; 5] = ["alerts", "findings", "metrics", "errors", "configuration"];
/// The series of a histogram have these endings behind the name of their metric.
const SERIES: [&str; 3] = ["_bucket", "_sum", "_count"];
/// A name is suggested if it is at least this similar, where 1 is equal.
const SIMILAR_MIN: f64 = 0.75;

/// What the manual says about an alert, a finding, a metric, an error or a setting.
pub(super) struct Entry {
    pub(super) section: Section,
    /// A setting has several: in the file, as a flag and as a variable.
    names: Vec<String>,
    /// As Markdown.
    pub(super) text: String,
}

/// The texts between backticks.
fn code_in(text: &str) -> impl Iterator<Item = String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned)
}

fn entries_of(section: Section) -> Vec<Entry> {
    let mut entries = Vec::new();
    for block in blocks(section.text) {
        match block {
            Block::Prose(text) if text.starts_with("- `") => {
                let (head, _) = text.split_once(": ").unwrap_or_default();
                entries.push(Entry { section, names: code_in(head).collect(), text });
            }
            Block::Table(rows) => {
                let Some((header, rows)) = rows.split_first() else { continue };
                for row in rows {
                    let cells = || header.iter().zip(row).enumerate().filter(|(_, (_, cell))| !cell.is_empty());
                    let naming =
                        cells().filter(|(at, (title, _))| *at == 0 || ["flag", "variable"].contains(&title.as_str()));
                    let names = naming.flat_map(|(_, (_, cell))| code_in(cell)).collect();
                    let lines: Vec<String> = cells().map(|(_, (title, cell))| format!("- {title}: {cell}")).collect();
                    entries.push(Entry { section, names, text: lines.join("\n") });
                }
            }
            _ => {}
        }
    }
    entries
}

fn all_entries() -> impl Iterator<Item = Entry> {
    REFERENCES.into_iter().filter_map(Page::named).flat_map(Page::sections).flat_map(entries_of)
}

/// The entries with this name. Case counts only where names differ by it, as the error `NO_QUORUM` and the finding `no_quorum` do.
pub(super) fn entries(name: &str) -> Vec<Entry> {
    // A series may come with its labels.
    let name = name.split('{').next().unwrap_or_default();
    let metric =
        SERIES.into_iter().find_map(|ending| name.strip_suffix(ending)).filter(|_| name.starts_with("meridian_"));
    let is_meant = |own: &String| own.eq_ignore_ascii_case(name) || Some(own.as_str()) == metric;
    let mut found: Vec<Entry> = all_entries().filter(|entry| entry.names.iter().any(is_meant)).collect();
    let is_exact = |entry: &Entry| entry.names.iter().any(|own| own == name);
    if found.iter().any(is_exact) {
        found.retain(is_exact);
    }
    found
}

impl Entry {
    /// The section that says what to do: that of a finding's link, or the one that an alert names.
    pub(super) fn advice(&self) -> Option<Section> {
        if let Some(link) = self.text.lines().next()?.strip_suffix(')').and_then(|line| line.rsplit_once("](")) {
            let (page, anchor) = self.section.page.follow(link.1)?;
            return page.section(anchor).filter(|_| self.text.starts_with("- kind:"));
        }
        let named = code_in(&self.text).find_map(|code| code.strip_prefix("meridian docs ").map(str::to_owned))?;
        let (page, anchor) = named.split_once('#')?;
        Page::named(page)?.section(anchor)
    }
}

/// The sections that have all these words, the best first: those with the words in their heading, then those with the whole phrase,
/// then those that have them most often. Pages about the code and about releases come last.
pub(super) fn sections(words: &[String], within: Option<&'static Page>) -> Vec<Section> {
    let words: Vec<String> = words.iter().map(|word| word.to_lowercase()).collect();
    let phrase = words.join(" ");
    let rank = |section: Section| {
        let text = section.text.to_lowercase().replace('\n', " ");
        let times = words.iter().map(|word| text.matches(word.as_str()).count()).min().filter(|times| *times > 0)?;
        let heading = section.heading.to_lowercase();
        let is_for_users = section.page.part != "Internals" && !section.page.path.ends_with("releases.md");
        let in_heading = words.iter().filter(|word| heading.contains(word.as_str())).count();
        Some(((is_for_users, heading == phrase, in_heading, text.contains(&phrase), times), section))
    };
    let pages = pages().iter().filter(|page| within.is_none_or(|within| within.path == page.path));
    let mut ranked: Vec<_> = pages.flat_map(Page::sections).filter_map(rank).collect();
    ranked.sort_by_key(|(rank, _)| Reverse(*rank));
    ranked.into_iter().map(|(_, section)| section).collect()
}

/// The text to print of a section that has these words. Of a list of entries, only those with the words are of use.
pub(super) fn excerpt(section: Section, words: &[String]) -> String {
    let has_words = |text: &String| words.iter().all(|word| text.to_lowercase().contains(&word.to_lowercase()));
    let is_reference = REFERENCES.contains(&section.page.name().as_str());
    let entries = if is_reference { entries_of(section) } else { Vec::new() };
    let texts: Vec<String> = entries.into_iter().map(|entry| entry.text).filter(has_words).collect();
    if texts.is_empty() { section.text.to_owned() } else { texts.join("\n\n") }
}

/// The name of a page or an entry that is most like a mistyped one.
pub(super) fn similar(typed: &str) -> Option<String> {
    let names = pages().iter().map(Page::name).chain(all_entries().flat_map(|entry| entry.names));
    let typed = typed.to_lowercase();
    let scored = names.map(|name| (strsim::normalized_damerau_levenshtein(&typed, &name.to_lowercase()), name));
    scored.filter(|(score, _)| *score >= SIMILAR_MIN).max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, name)| name)
}
