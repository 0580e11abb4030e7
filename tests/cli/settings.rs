//! The documents about settings say the same as the code.
//!
//! `meridian::node::config` defines each setting once. These tests write the tables of docs/operate/configuration.md and the
//! file deploy/node.example.toml from there, and compare them with the committed ones. After a change of a setting,
//! this command brings both up to date: `UPDATE_DOCS=1 cargo test --test binary cli::settings`.

use clap::Args as _;
use meridian::{
    cli::options::Options,
    node::config::{FOR_DRILLS, Setting, settings},
};
use std::{fs, path::Path, process::Command};

const EXAMPLE_HEADER: &str = "\
# All settings of a node with their defaults. docs/operate/configuration.md lists them with their flags and variables.
# Check a changed file with: meridian start --config FILE --tls FOLDER --check
";

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// Compares a committed file with the text that it must have, or writes it if `UPDATE_DOCS` is set.
fn check(path: &str, expected: &str) {
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(Path::new(env!("CARGO_MANIFEST_DIR")).join(path), expected).unwrap();
    }
    let is_current = read(path) == expected;
    assert!(
        is_current,
        "{path} is out of date; UPDATE_DOCS=1 cargo test --test binary cli::settings writes it:\n{expected}"
    );
}

/// The page with this table instead of the old one, which has the same header and ends at a blank line.
fn with_table(page: &str, table: &str) -> String {
    let start = page.find(table.lines().next().unwrap()).expect("the page has a table with this header");
    let end = page[start..].find("\n\n").map_or(page.len(), |end| start + end + 1);
    [&page[..start], table, &page[end..]].concat()
}

/// A row of a Markdown table.
fn row(cells: &[&str]) -> String {
    let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

/// Text in backquotes, or nothing.
fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{text}`") }
}

/// The table of all settings of a node.
fn settings_table() -> String {
    let setting = |setting: &Setting| {
        let flag = if setting.flag.is_empty() { String::new() } else { format!("`--{}`", setting.flag) };
        let (name, variable, default) = (code(setting.name), code(&setting.variable()), code(&setting.default_text()));
        row(&[&name, &flag, &variable, &default, &setting.limits_text(), &setting.description()])
    };
    row(&["name in the file", "flag", "variable", "default", "limits", "meaning"])
        + &row(&["---"; 6])
        + &settings().map(setting).collect::<String>()
}

/// The table of the options that every command takes.
fn options_table() -> String {
    let command = Options::augment_args(clap::Command::new("options"));
    let option = |option: &clap::Arg| {
        let flag = format!("`--{}`", option.get_long().unwrap());
        let variable = option.get_env().map(|variable| code(variable.to_str().unwrap())).unwrap_or_default();
        let default = option.get_default_values().first().map(|value| code(value.to_str().unwrap()));
        let default = default.filter(|_| option.get_action().takes_values()).unwrap_or_default();
        row(&[&flag, &variable, &default, &option.get_help().unwrap().to_string()])
    };
    row(&["flag", "variable", "default", "meaning"])
        + &row(&["---"; 4])
        + &command.get_arguments().map(option).collect::<String>()
}

/// A comment in lines of at most 100 characters.
fn comment(text: &str) -> String {
    let mut lines = vec!["#".to_owned()];
    for word in text.split(' ') {
        if lines.last().unwrap().chars().count() + 1 + word.chars().count() > 100 {
            lines.push("#".to_owned());
        }
        let line = lines.last_mut().unwrap();
        *line += " ";
        *line += word;
    }
    lines.join("\n")
}

/// The example file: every setting with its description and its default.
fn example() -> String {
    let mut text = EXAMPLE_HEADER.to_owned();
    let mut current_table = "";
    for setting in settings().filter(|setting| !FOR_DRILLS.contains(&setting.name)) {
        let (table, name) = setting.name.split_once('.').unwrap_or(("", setting.name));
        if table != current_table {
            text += &format!("\n[{table}]");
            current_table = table;
        }
        let default = setting.default_text();
        let is_list = setting.value_name.ends_with('…');
        let value = match default.parse::<f64>() {
            Ok(_) => default,
            Err(_) if is_list => "[]".to_owned(),
            Err(_) => format!("{default:?}"),
        };
        let limits = setting.limits_text();
        let limits = if limits.is_empty() { limits } else { format!(" Allowed: {limits}.") };
        text += &format!("\n{}\n{name} = {value}\n", comment(&(setting.description() + &limits)));
    }
    text
}

#[test]
fn the_configuration_page_lists_every_setting_and_option() {
    let page = with_table(&read("docs/operate/configuration.md"), &settings_table());
    check("docs/operate/configuration.md", &with_table(&page, &options_table()));
}

#[test]
fn the_example_file_has_every_setting_with_its_default() {
    check("deploy/node.example.toml", &example());
    let checked = Command::new(env!("CARGO_BIN_EXE_meridian"))
        .args(["start", "--config", "deploy/node.example.toml", "--check"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
}

#[test]
fn the_help_of_start_shows_the_flags_with_their_defaults() {
    let help = Command::new(env!("CARGO_BIN_EXE_meridian")).args(["start", "--help"]).output().unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    for setting in settings().filter(|setting| !setting.flag.is_empty()) {
        let value = if setting.is_switch() { "[=<true|false>]" } else { &format!(" <{}>", setting.value_name) };
        let is_shown = help.contains(&format!("--{}{value}", setting.flag));
        assert_eq!(is_shown, !FOR_DRILLS.contains(&setting.name), "{}: {help}", setting.name);
    }
    assert!(help.contains("[default: 5m]"), "{help}");
    let words: Vec<&str> = help.split_whitespace().collect();
    assert!(words.join(" ").contains("A flag wins over a variable, and a variable over the file."), "{help}");
}
