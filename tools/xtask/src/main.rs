//! Project automation. `cargo xtask test` is everything CI runs, and installs what it needs for that.
//! `docs/developing/testing.md` describes its flags. `cargo xtask deb` builds the Debian package.

mod install;
mod select;
mod step;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Result, bail};
use install::{prebuilt, works};
use step::{cargo, output, run, source, step, target};
use xtask::deb;

/// Any other selection of packages or features would compile the dependencies again.
const ALL: &str = "--workspace --all-features";
/// Number of tests in each list of the slowest.
const SLOWEST: usize = 15;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd)]
enum Amount {
    Quick,
    Normal,
    Full,
    Soak,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let result = match arguments[..] {
        ["test"] => test(Amount::Normal),
        ["test", "--quick"] => test(Amount::Quick),
        ["test", "--full"] => test(Amount::Full),
        ["test", "--soak"] => test(Amount::Soak),
        ["test", "--nested"] => nested(),
        ["deb"] => package(None),
        ["deb", "--program", program] => package(Some(program)),
        _ => {
            eprintln!(
                "use: cargo xtask test [--quick | --full | --soak | --nested]\n     cargo xtask deb [--program PATH]"
            );
            return ExitCode::from(2);
        }
    };
    step::print_times();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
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

fn test(amount: Amount) -> Result<()> {
    std::env::set_current_dir(source())?;
    // These are the only packages that the compilation needs.
    install::npm()?;
    if !works("gcc", "--version") {
        install::packages()?;
    }
    let mut nextest = cargo(&format!(
        "nextest run {ALL} --no-fail-fast --no-tests=fail --failure-output=immediate-final"
    ));
    std::thread::scope(|scope| {
        let prepared = scope.spawn(|| prepare(amount, &mut nextest));
        compile(amount).and(prepared.join().expect("the preparation should not panic"))
    })?;
    let usual = format!("not ({})", select::filter(select::FULL_ONLY));
    match amount {
        Amount::Quick => nextest.env("UNIBODY_SEEDS", "100").args([
            "--profile",
            "quick",
            "-E",
            &format!("{usual} & ({})", affected()),
        ]),
        Amount::Normal => nextest.args(["-E", &usual]),
        Amount::Full => nextest.env("UNIBODY_FULL", "1"),
        Amount::Soak => nextest
            .envs([("UNIBODY_FULL", "1"), ("UNIBODY_SEEDS", "50000")])
            .env(
                "UNIBODY_CHAOS",
                std::env::var("UNIBODY_CHAOS").unwrap_or("minutes=180".into()),
            )
            .args(["--profile", "soak"]),
    };
    let times = target().join("test-times");
    fs::write(&times, "")?;
    // The reason of a failure is the end of the output, since logs of CI get cut.
    step("tests", || run(nextest.env("UNIBODY_TIMES", &times)))?;
    print_slowest(&times)
}

/// Gets what the tests need besides their programs, and tells `nextest` where it is.
fn prepare(amount: Amount, nextest: &mut Command) -> Result<()> {
    step("packages, beside the compilation", || {
        nextest.envs(prebuilt("minio-server", "minio").map(|minio| ("UNIBODY_MINIO", minio)));
        install::packages()
    })?;
    step("types and lints of the page, beside the compilation", || {
        let path = install::path_with_node()?;
        nextest.env("PATH", &path);
        let npm = |arguments: &str| {
            run(Command::new("npm")
                .args(arguments.split(' '))
                .env("PATH", &path)
                .current_dir("control/web"))
        };
        npm("ci --ignore-scripts --no-audit --no-fund --prefer-offline")
            .and_then(|()| npm("run --silent check"))
    })?;
    if amount >= Amount::Full {
        step("Debian image, beside the compilation", install::debian_image)?;
        nextest.env(
            "UNIBODY_RELEASES",
            step("releases, beside the compilation", install::releases)?,
        );
    }
    Ok(())
}

/// Checks the source, and compiles the tests.
fn compile(amount: Amount) -> Result<()> {
    step("format", || run(&mut cargo("fmt --all --check")))?;
    step("lints", || {
        run(&mut cargo(&format!(
            "clippy {ALL} --all-targets --quiet -- --deny warnings"
        )))
    })?;
    if amount > Amount::Quick {
        step("licences and sources", dependencies)?;
    }
    if amount >= Amount::Full {
        step("documentation", || {
            run(cargo(&format!("doc {ALL} --no-deps --quiet")).env("RUSTDOCFLAGS", "--deny warnings"))
        })?;
    }
    step("compilation", || {
        if !works("cargo-nextest", "--version") {
            run(&mut cargo("install --locked --quiet cargo-nextest"))?;
        }
        run(&mut cargo(&format!("nextest run {ALL} --no-run --cargo-quiet")))?;
        let list = output(&mut cargo(&format!(
            "nextest list {ALL} --run-ignored all --message-format oneline"
        )))?;
        select::check(&list, &fs::read_to_string(".config/nextest.toml")?)
    })
}

/// The filter for the tests that the unpublished changes can affect.
fn affected() -> String {
    let changed =
        select::changed(source()).inspect_err(|error| println!("the changes are not known: {error:#}"));
    let selectors = changed.ok().and_then(|paths| select::affected(&paths));
    println!(
        "selected: {}",
        selectors
            .as_ref()
            .map_or("all tests".into(), |some| format!("{some:#?}"))
    );
    selectors.map_or("all()".into(), |some| select::filter(&some))
}

/// Prints the tests that took longest, and those that took most CPU time, from the lines of `.config/run-test.sh`.
fn print_slowest(times: &Path) -> Result<()> {
    let text = fs::read_to_string(times)?;
    let parse = |line| {
        let [wall, user, system, test] = str::splitn(line, 4, ' ').collect::<Vec<_>>().try_into().ok()?;
        let seconds = |text: &str| text.parse::<f64>().ok();
        Some(([seconds(wall)?, seconds(user)? + seconds(system)?], test))
    };
    let mut tests: Vec<_> = text.lines().filter_map(parse).collect();
    for (column, title) in ["the longest tests", "the tests with the most CPU time"]
        .iter()
        .enumerate()
    {
        tests.sort_by(|(a, _), (b, _)| b[column].total_cmp(&a[column]));
        println!("\n wall s   CPU s  {title}");
        for ([wall, cpu], test) in tests.iter().take(SLOWEST) {
            println!("{wall:7.0} {cpu:7.0}  {test}");
        }
    }
    Ok(())
}

/// Runs a Debian under Cloud Hypervisor, in an emulated machine that has KVM.
fn nested() -> Result<()> {
    if std::env::var_os("UNIBODY_CLOUD_HYPERVISOR").is_none() {
        bail!(
            "set UNIBODY_CLOUD_HYPERVISOR to the path of Cloud Hypervisor; docs/using/vms.md says where to get it"
        );
    }
    step("packages", install::packages)?;
    step("Debian under Cloud Hypervisor", || {
        run(&mut cargo(
            "only nested:: --run-ignored only --no-capture --profile soak",
        ))
    })
}

/// Advisories need a database that cannot be had everywhere; the rest is checked.
fn dependencies() -> Result<()> {
    let check = ["--log-level", "error", "check", "bans", "licenses", "sources"];
    if !works("cargo-deny", "--version") {
        if let Some(program) = prebuilt("cargo-deny", "cargo-deny") {
            return run(Command::new(program).args(check));
        }
        // Unoptimised: it runs for a second, and takes minutes to build.
        run(&mut cargo("install --locked --quiet --debug cargo-deny"))?;
    }
    run(Command::new("cargo-deny").args(check))
}
