//! Links in the documents lead somewhere, pages are short, and no document shows how to start a node that everybody can use.

use crate::root;
use std::path::{Path, PathBuf};

/// Most words of a page, counted as `wc -w` does. A longer page has more than one topic.
const PAGE_WORDS_MAX: usize = 2_500;
const GENERATED: [&str; 4] = ["configuration.md", "alerts.md", "findings.md", "metrics.md"];
/// The pages that may name releases and feature levels.
const ABOUT_RELEASES: [&str; 7] =
    ["upgrade.md", "releases.md", "compatibility.md", "formats.md", "contributing.md", "testing.md", "glossary.md"];

fn pages(folder: &Path, into: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() {
            if !name.starts_with('.') && !["target", "corpus", "node_modules"].contains(&name.as_str()) {
                pages(&path, into);
            }
        } else if name.ends_with(".md") {
            into.push(path);
        }
    }
}

/// The text and the target of each link on a page.
fn links(page: &str) -> Vec<(&str, &str)> {
    let ends = page.match_indices("](").map(|(at, _)| at);
    ends.filter_map(|at| {
        let text = page[..at].rfind('[').map(|from| &page[from + 1..at])?;
        let target = page[at + 2..].find(')').map(|to| &page[at + 2..at + 2 + to])?;
        Some((text, target))
    })
    .collect()
}

/// The anchors of the headings of a page, as GitHub makes them.
fn anchors(page: &str) -> Vec<String> {
    let prose = page.split("```").step_by(2);
    let headings = prose.flat_map(str::lines).filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        text.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
    };
    headings.map(anchor).collect()
}

/// What is wrong with a link of `page`. A link whose text is code, such as `Store::apply`, must lead to a file that
/// defines the last part of it, or has it as its name.
fn fault(page: &Path, text: &str, target: &str) -> Option<String> {
    if target.contains("://") || target.starts_with("mailto:") {
        return None;
    }
    let (path, anchor) = target.split_once('#').unwrap_or((target, ""));
    let file = if path.is_empty() { page.to_owned() } else { page.with_file_name(path) };
    if !file.exists() {
        return Some(format!("{target} does not exist"));
    }
    if !anchor.is_empty() && !anchors(&std::fs::read_to_string(&file).unwrap()).iter().any(|known| known == anchor) {
        return Some(format!("{target} has no such heading"));
    }
    // A path as the text of a link names the file itself.
    let name = text.strip_prefix('`')?.strip_suffix('`')?.rsplit("::").next().filter(|name| !name.contains('/'))?;
    let is_code = file.extension().is_some_and(|extension| extension == "rs");
    if !is_code || file.with_extension("").iter().any(|part| part == name) {
        return None;
    }
    let code = std::fs::read_to_string(&file).unwrap();
    let defines = ["fn", "struct", "enum", "trait", "const", "mod"].iter().any(|kind| {
        code.match_indices(&format!("{kind} {name}")).any(|(at, found)| {
            !code[at + found.len()..].starts_with(|next: char| next == '_' || next.is_alphanumeric())
        })
    });
    (!defines).then(|| format!("{target} does not define {name}"))
}

#[test]
fn links_in_documents_lead_to_what_they_name() {
    let mut files = Vec::new();
    pages(&root(), &mut files);
    let mut faults = Vec::new();
    for file in files {
        let page = std::fs::read_to_string(&file).unwrap();
        for (text, target) in links(&page) {
            faults.extend(fault(&file, text, target).map(|fault| format!("{}: {fault}", file.display())));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn no_page_is_too_long() {
    let mut files = Vec::new();
    pages(&root(), &mut files);
    // The settings are generated, and nobody reads them from top to bottom.
    files.retain(|file| !file.ends_with("docs/operate/configuration.md"));
    files.retain(|file| std::fs::read_to_string(file).unwrap().split_whitespace().count() > PAGE_WORDS_MAX);
    assert!(files.is_empty(), "these pages have more than {PAGE_WORDS_MAX} words: {files:#?}");
}

/// The pages of the manual that are neither generated nor about releases, each with its text.
fn ordinary_pages() -> Vec<(PathBuf, String)> {
    let mut files = vec![root().join("CONSISTENCY.md")];
    pages(&root().join("docs"), &mut files);
    files.retain(|file| GENERATED.iter().chain(&ABOUT_RELEASES).all(|name| !file.ends_with(name)));
    files.into_iter().map(|file| (file.clone(), std::fs::read_to_string(file).unwrap())).collect()
}

/// The first words of a page that name a feature level or a release of Meridian. Code is left out.
fn aside_in(page: &str) -> Option<String> {
    let prose = page.split("```").step_by(2).collect::<String>().to_lowercase();
    // The number of a step is no word.
    let lines = prose
        .lines()
        .map(|line| line.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix(". ").unwrap_or(line));
    let words: Vec<&str> =
        lines.flat_map(str::split_whitespace).map(|word| word.trim_matches(|c: char| !c.is_alphanumeric())).collect();
    let newest: u8 = env!("CARGO_PKG_VERSION_MINOR").parse().unwrap();
    let is_release = |word: &str| {
        word.strip_prefix("0.").is_some_and(|minor| minor.parse::<u8>().is_ok_and(|minor| minor <= newest))
    };
    let is_aside = |three: &&[&str]| match three {
        [_, _, "s" | "ms" | "mib" | "gib" | "gb"] => false,
        [level, number, _] if ["level", "levels"].contains(level) || level.ends_with("#feature-levels") => {
            number.parse::<u8>().is_ok()
        }
        ["release" | "since" | "before" | "to" | "of" | "in" | "with" | "from", release, _] => is_release(release),
        _ => false,
    };
    words.windows(3).find(is_aside).map(|three| three.join(" "))
}

#[test]
fn ordinary_pages_describe_only_this_release() {
    for (file, text) in ordinary_pages() {
        assert_eq!(aside_in(&text), None, "{}: this belongs into docs/operate/upgrade.md", file.display());
    }
    for aside in ["From [feature level](upgrade.md#feature-levels) 5 on, it", "Nodes up to 0.4 ignore it."] {
        assert!(aside_in(aside).is_some(), "{aside}");
    }
    assert_eq!(aside_in("It expires up to 0.2 s late, with etcd 3.4 or later."), None);
}

#[test]
fn documents_start_nodes_that_others_reach_with_certificates() {
    let mut files = Vec::new();
    pages(&root(), &mut files);
    let pages = files.iter().map(|file| std::fs::read_to_string(file).unwrap()).collect::<String>();
    let on_network = |line: &&str| line.contains("meridian start ") && line.contains("--listen 0.0.0.0");
    let starts: Vec<&str> = pages.lines().filter(on_network).collect();
    assert!(starts.len() >= 3, "{starts:?}");
    assert!(starts.iter().all(|line| line.contains("--tls ")), "{starts:#?}");
}

#[test]
fn a_link_to_nothing_is_a_fault() {
    let page = root().join("docs/drill.md");
    assert_eq!(fault(&page, "`Store::apply`", "../src/kv/store/apply.rs"), None);
    assert!(fault(&page, "`Store::forget`", "../src/kv/store/apply.rs").is_some());
    assert!(fault(&page, "a page", "missing.md").is_some());
    assert_eq!(fault(&page, "a heading", "#read-the-report"), None);
    assert!(fault(&page, "a heading", "glossary.md#read-the-report").is_some());
    assert_eq!(anchors("## etcd's `API`, 0.5\n```sh\n# a comment\n```\n"), ["etcds-api-05"]);
    assert_eq!(links("see [a](b.md) and [`c`](d.rs)"), [("a", "b.md"), ("`c`", "d.rs")]);
}

#[test]
fn the_page_of_errors_has_each_code_with_its_grpc_status() {
    let page = std::fs::read_to_string(root().join("docs/use/errors.md")).unwrap();
    let (explained, statuses) = page.split_once("| gRPC status |").unwrap();
    for kind in meridian_base::error::ErrorKind::ALL {
        let code = format!("`{}`", kind.as_str());
        let row = statuses.lines().find(|line| line.starts_with(&format!("| {} ", kind.code() as i32)));
        assert!(explained.contains(&code) && row.is_some_and(|row| row.contains(&code)), "{code}");
    }
}
