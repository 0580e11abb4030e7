//! Passes the optimization level on to the code, which has no other way to learn it, and lists the pages of the manual.

use std::{env, error::Error, fmt::Write as _, fs, path::Path};

const CONTENTS: &str = "../../docs/SUMMARY.md";
const MACRO: &str = "
/// All pages of `docs/SUMMARY.md`, in its order. The argument is the path from the caller's package to the checkout.
///
/// This is a macro, so that a changed page recompiles only the caller, and not this large crate.
#[macro_export]
macro_rules! include_manual {
    ($checkout:literal) => { &[PAGES] };
}
";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed={CONTENTS}");
    println!("cargo::rustc-env=OPT_LEVEL={}", env::var("OPT_LEVEL")?);

    let contents = fs::read_to_string(CONTENTS).map_err(|error| format!("{CONTENTS}: {error}"))?;
    let mut part = "";
    let mut pages = String::new();
    for line in contents.lines() {
        part = line.strip_prefix("# ").unwrap_or(part);
        let Some((_, link)) = line.strip_suffix(')').and_then(|line| line.rsplit_once("](")) else { continue };
        let path = link.strip_prefix("../").map_or_else(|| format!("docs/{link}"), str::to_owned);
        let text = format!(r#"include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/", $checkout, "/", {path:?}))"#);
        writeln!(pages, "$crate::commands::docs::Page {{ part: {part:?}, path: {path:?}, text: {text} }},")?;
    }

    fs::write(Path::new(&env::var("OUT_DIR")?).join("pages.rs"), MACRO.replace("PAGES", &pages))?;
    Ok(())
}
