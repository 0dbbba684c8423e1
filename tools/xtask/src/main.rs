//! Project automation. `cargo xtask test` runs suites of checks, and installs what they need.
//! `docs/developing/testing.md` describes its flags. `cargo xtask deb` builds the Debian package.

mod checks;
mod install;
mod needs;
mod plan;
mod record;
mod report;
mod select;
mod session;
mod step;
mod suites;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, anyhow};
use step::{cargo, run, source, target};
use xtask::deb;

const USAGE: &str = "use one of
    cargo xtask test [--due | --full | --nested | --soak | --suite NAME,...] [--minutes N]
    cargo xtask test --list
    cargo xtask deb [--program PATH]";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    // The outer error is one in the command line.
    let result = match &arguments[..] {
        ["test", "--list"] => Ok(session::list()),
        ["test", flags @ ..] => plan::Plan::parse(flags).map(session::run),
        ["deb"] => Ok(package(None)),
        ["deb", "--program", program] => Ok(package(Some(program))),
        _ => Err(anyhow!(USAGE)),
    };
    let (error, code) = match result {
        Ok(Ok(())) => return ExitCode::SUCCESS,
        Ok(Err(error)) => (error, 1),
        Err(error) => (error, 2),
    };
    eprintln!("xtask: {error:#}");
    ExitCode::from(code)
}

/// Packages the given program, or else a release build. Prints the path of the package.
fn package(program: Option<&str>) -> Result<()> {
    if program.is_none() {
        install::npm()?;
        run(cargo("build --release --locked --package unibody-tools --target-dir").arg(target()))?;
    }
    let package = deb::Package {
        source: source(),
        program: &program.map_or_else(|| target().join("release/unibody"), PathBuf::from),
        revision: 1,
        compression: "xz",
    };
    println!("{}", package.build(&target().join("debian"))?.display());
    Ok(())
}
