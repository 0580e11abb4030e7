//! Tells the program which commit it is built from, and warns other programs that depend on its features.
use std::{env, error::Error, fs, process::Command};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    if env::var_os("CARGO_FEATURE_PROGRAM").is_some() && option_env!("CARGO_PRIMARY_PACKAGE").is_none() {
        println!(
            "cargo:warning=the default features of meridian are for its own program: they compile the server, and remove \
             your `debug!` and `trace!` lines from release builds. Add `default-features = false` to the dependency"
        );
    }
    let build = commit();
    let plus = if build.is_empty() { "" } else { "+" };
    println!("cargo:rustc-env=MERIDIAN_VERSION={}{plus}{build}", env::var("CARGO_PKG_VERSION")?);
    Ok(())
}

/// The commit, followed by `-dirty` if files differ from it. The variable `MERIDIAN_COMMIT` overrides what git says.
/// Empty without git, and in debug builds, because every commit would otherwise rebuild them.
fn commit() -> String {
    println!("cargo:rerun-if-env-changed=MERIDIAN_COMMIT");
    let given = env::var("MERIDIAN_COMMIT").unwrap_or_default();
    if !given.is_empty() || env::var("PROFILE").as_deref() != Ok("release") {
        return given;
    }
    let git = |args: &[&str]| {
        let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success());
        output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
    };
    let head = git(&["rev-parse", "--git-path", "logs/HEAD"]);
    if fs::exists(&head).unwrap_or(false) {
        println!("cargo:rerun-if-changed={head}\ncargo:rerun-if-changed=src");
    }
    git(&["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"])
}
