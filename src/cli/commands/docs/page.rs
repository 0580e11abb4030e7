//! The pages of the manual, and their sections and blocks.
//!
//! This reads only the Markdown that the manual uses. Headings, list items and the rows of tables begin a line.

use std::sync::OnceLock;

include!(concat!(env!("OUT_DIR"), "/pages.rs"));

static MANUAL: OnceLock<&[Page]> = OnceLock::new();

/// Sets the pages of this process. Only the first call has an effect.
pub(crate) fn set_pages(pages: &'static [Page]) {
    MANUAL.get_or_init(|| pages);
}

/// All pages of `docs/SUMMARY.md`, in its order.
pub(super) fn pages() -> &'static [Page] {
    #[cfg(test)]
    set_pages(include_manual!("../.."));
    MANUAL.get().expect("`main` has set the pages")
}

/// A file of the manual.
#[derive(Debug)]
pub struct Page {
    /// The heading under which the table of contents has it.
    pub part: &'static str,
    /// Its path in a checkout, such as `docs/operate/backup.md`.
    pub path: &'static str,
    /// Its Markdown.
    pub text: &'static str,
}

/// A heading with the text up to the next one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Section {
    pub(super) page: &'static Page,
    pub(super) heading: &'static str,
    pub(super) text: &'static str,
    /// The same with the sections below it.
    pub(super) whole: &'static str,
}

/// A part of a text that is printed as one.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Block<'a> {
    /// A heading, a line of code, or an empty line.
    Line(&'a str),
    /// A paragraph or an item of a list, in one line.
    Prose(String),
    /// The header and the other rows.
    Table(Vec<Vec<String>>),
}

impl Page {
    /// The page whose path ends like this, with or without `.md`. A link from any page will do, such as `../use/errors.md`.
    pub(super) fn named(name: &str) -> Option<&'static Self> {
        let name = name.trim_start_matches(['.', '/']).to_lowercase();
        let name = name.strip_suffix(".md").unwrap_or(&name);
        let suffix = format!("/{name}");
        pages().iter().find(|page| {
            let path = page.stem().to_lowercase();
            path == name || path.ends_with(&suffix) || path.strip_suffix("/readme") == Some(name)
        })
    }

    fn stem(&self) -> &'static str {
        self.path.strip_suffix(".md").unwrap_or(self.path)
    }

    /// The shortest end of its path that names it.
    pub(super) fn name(&self) -> String {
        let path = self.stem().strip_suffix("/README").unwrap_or_else(|| self.stem());
        let ends = path.rmatch_indices('/').map(|(at, _)| &path[at + 1..]);
        let mut ends = ends.filter(|end| Self::named(end).is_some_and(|found| found.path == self.path));
        ends.next().unwrap_or(path).to_lowercase()
    }

    pub(super) fn title(&self) -> &'static str {
        self.text.lines().next().unwrap_or_default().trim_start_matches(['#', ' '])
    }

    pub(super) fn sections(&'static self) -> Vec<Section> {
        // The offset, the depth and the text of each heading.
        let mut headings = Vec::new();
        let mut offset = 0;
        let mut is_code = false;
        for line in self.text.split_inclusive('\n') {
            is_code ^= is_fence(line);
            let depth = line.len() - line.trim_start_matches('#').len();
            if depth > 0 && !is_code {
                headings.push((offset, depth, line[depth..].trim()));
            }
            offset += line.len();
        }
        let section = |(index, &(start, depth, heading)): (usize, &(usize, usize, &'static str))| {
            let end_at = |deepest: usize| {
                let next = headings[index + 1..].iter().find(|(_, depth, _)| *depth <= deepest);
                next.map_or(self.text.len(), |(offset, ..)| *offset)
            };
            let text = self.text[start..end_at(usize::MAX)].trim_end();
            Section { page: self, heading, text, whole: self.text[start..end_at(depth)].trim_end() }
        };
        headings.iter().enumerate().map(section).collect()
    }

    /// The section with this heading or anchor.
    pub(super) fn section(&'static self, heading: &str) -> Option<Section> {
        let wanted = anchor_of(heading);
        self.sections().into_iter().find(|section| anchor_of(section.heading) == wanted)
    }

    /// The page and the anchor to which a link on this page leads. `None`: it leaves the manual.
    pub(super) fn follow<'a>(&self, link: &'a str) -> Option<(&'static Self, &'a str)> {
        let (relative, anchor) = link.split_once('#').unwrap_or((link, ""));
        let mut path: Vec<&str> = self.path.split('/').collect();
        if !relative.is_empty() {
            path.pop();
            for part in relative.split('/') {
                match part {
                    ".." => path.truncate(path.len().saturating_sub(1)),
                    _ => path.push(part),
                }
            }
        }
        let path = path.join("/");
        pages().iter().find(|page| page.path == path).map(|page| (page, anchor))
    }
}

impl Section {
    /// The argument with which `meridian docs` prints it.
    pub(super) fn name(&self) -> String {
        let is_top = self.heading == self.page.title();
        if is_top { self.page.name() } else { format!("{}#{}", self.page.name(), anchor_of(self.heading)) }
    }
}

/// As GitHub and mdBook make it.
fn anchor_of(heading: &str) -> String {
    let text = heading.trim().to_lowercase().replace(' ', "-");
    text.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

fn is_fence(line: &str) -> bool {
    line.trim_start().starts_with("```")
}

fn is_item(line: &str) -> bool {
    let marker = line.trim_start().split(' ').next().unwrap_or_default();
    ["-", "*"].contains(&marker) || marker.strip_suffix('.').is_some_and(|number| number.parse::<u8>().is_ok())
}

fn cells(row: &str) -> Vec<String> {
    let row = row.trim().replace("\\|", "\0");
    let inner = row.strip_prefix('|').unwrap_or(&row);
    inner.strip_suffix('|').unwrap_or(inner).split('|').map(|cell| cell.trim().replace('\0', "|")).collect()
}

/// Divides a text into blocks. Code loses its fences, and comments are left out.
pub(super) fn blocks(text: &str) -> Vec<Block<'_>> {
    let mut blocks = Vec::new();
    let mut is_code = false;
    for line in text.lines() {
        let trimmed = line.trim();
        match blocks.last_mut() {
            _ if is_fence(line) => is_code = !is_code,
            _ if is_code || trimmed.is_empty() || line.starts_with('#') => blocks.push(Block::Line(line)),
            _ if trimmed.starts_with("<!--") || trimmed.starts_with("|-") || trimmed.starts_with("| -") => {}
            Some(Block::Table(rows)) if trimmed.starts_with('|') => rows.push(cells(line)),
            _ if trimmed.starts_with('|') => blocks.push(Block::Table(vec![cells(line)])),
            Some(Block::Prose(prose)) if !is_item(line) => *prose += &format!(" {trimmed}"),
            _ => blocks.push(Block::Prose(line.to_owned())),
        }
    }
    blocks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_page_and_section_is_found_by_its_name() {
        assert!(pages().len() > 50);
        for page in pages() {
            for name in [page.name(), page.path.to_owned()] {
                assert_eq!(Page::named(&name).unwrap().path, page.path);
            }
            assert_eq!(page.sections()[0].whole, page.text.trim_end(), "{} begins with its title", page.path);
        }
        let names = ["docs/operate/growth.md", "benches/growth.md", "benches/README.md", "README.md"];
        assert_eq!(
            names.map(|path| Page::named(path).unwrap().name()),
            ["growth", "benches/growth", "benches", "readme"]
        );
    }

    #[test]
    fn a_link_leads_to_a_page_of_another_folder() {
        let page = Page::named("operations").unwrap();
        let follow = |link| page.follow(link).map(|(page, anchor)| (page.path, anchor));
        assert_eq!(follow("../../CONSISTENCY.md#failover"), Some(("CONSISTENCY.md", "failover")));
        assert_eq!(follow("#full-disk"), Some((page.path, "full-disk")));
        assert_eq!(follow("../../deploy/cluster.sh"), None);
    }

    #[test]
    fn code_keeps_its_lines_and_an_item_ends_a_paragraph() {
        let found = blocks("a\nb\n- c\n  d\n```sh\n# e\n| f\n```\n| g | h |\n|---|---|\n| `i\\|j` | |");
        let table = Block::Table(vec![vec!["g".into(), "h".into()], vec!["`i|j`".into(), String::new()]]);
        let prose = |text: &str| Block::Prose(text.to_owned());
        assert_eq!(found, [prose("a b"), prose("- c d"), Block::Line("# e"), Block::Line("| f"), table]);
    }
}
