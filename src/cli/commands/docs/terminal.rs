//! Prints Markdown of the manual for a terminal: within its width, with aligned tables, and with links that `meridian docs` takes.

use super::page::{Block, Page, blocks};
use crate::{failure::Failure, output::Output};

pub(super) fn print(page: &Page, text: &str, output: &mut Output) -> Result<(), Failure> {
    for block in blocks(text) {
        match block {
            Block::Line(line) => output.line(line)?,
            Block::Prose(prose) => output.sentence(&plain(page, &prose))?,
            Block::Table(rows) => {
                let row = |row: &Vec<String>| row.iter().map(|cell| plain(page, cell)).collect();
                output.table(&[], rows.iter().map(row).collect())?;
            }
        }
    }
    Ok(())
}

/// Turns `[text](../use/errors.md#nodes)` into `text [errors#nodes]`.
fn plain(page: &Page, mut rest: &str) -> String {
    let mut plain = String::new();
    while let Some((before, after)) = rest.split_once("](")
        && let Some((before, text)) = before.rsplit_once('[')
        && let Some((link, after)) = after.split_once(')')
    {
        let target = match page.follow(link) {
            Some((page, "")) => page.name(),
            Some((page, anchor)) => format!("{}#{anchor}", page.name()),
            None => link.trim_start_matches("../").to_owned(),
        };
        plain += &format!("{}{text} [{target}]", before.strip_suffix('!').unwrap_or(before));
        rest = after;
    }
    plain + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_becomes_an_argument_of_the_command() {
        let page = Page::named("operations").unwrap();
        let text = "See [codes](../use/errors.md#nodes), [`a[0]`] and [this](../../deploy/cluster.sh).";
        assert_eq!(plain(page, text), "See codes [errors#nodes], [`a[0]`] and this [deploy/cluster.sh].");
    }
}
