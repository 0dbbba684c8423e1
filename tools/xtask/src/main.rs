//! Project automation. `cargo xtask test` runs a tier of the checks, and installs what that needs.
//! `docs/developing/testing.md` describes its flags. `cargo xtask deb` builds the Debian package.

mod install;
mod report;
mod select;
mod step;
mod tiers;

use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::Mutex;

use anyhow::{Result, bail};
use install::{prebuilt, works};
use report::Report;
use step::{cargo, output, run, source, step, target};
use tiers::Tier;
use xtask::deb;

/// Any other selection of packages or features would compile the dependencies again.
const ALL: &str = "--workspace --all-features";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let result = match arguments[..] {
        ["test"] => test(Tier::Basic),
        ["test", "--ci"] => test(Tier::Ci),
        ["test", "--rest"] => test(Tier::Rest),
        ["test", "--quick"] => test(Tier::Quick),
        ["test", "--full"] => test(Tier::Full),
        ["test", "--soak"] => test(Tier::Soak),
        ["test", "--nested"] => nested(),
        ["deb"] => package(None),
        ["deb", "--program", program] => package(Some(program)),
        _ => {
            eprintln!(
                "use: cargo xtask test [--quick | --ci | --rest | --full | --soak | --nested]\n     cargo xtask deb [--program PATH]"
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

/// Variables for the tests.
type Environment = Vec<(&'static str, OsString)>;

fn test(tier: Tier) -> Result<()> {
    std::env::set_current_dir(source())?;
    install::npm()?;
    let mut environment = std::thread::scope(|scope| {
        let prepared = scope.spawn(|| prepare(tier));
        compile(tier).and(prepared.join().expect("the preparation should not panic"))
    })?;
    let defaults: &[_] = match tier {
        Tier::Basic => &[("UNIBODY_SEEDS", "50")],
        Tier::Quick => &[("UNIBODY_SEEDS", "100")],
        Tier::Rest | Tier::Ci => &[],
        Tier::Full => &[("UNIBODY_FULL", "1")],
        Tier::Soak => &[
            ("UNIBODY_FULL", "1"),
            ("UNIBODY_SEEDS", "50000"),
            ("UNIBODY_CHAOS", "minutes=180"),
            ("UNIBODY_DRILL_SEED", "any"),
        ],
    };
    environment.extend(
        defaults
            .iter()
            .map(|&(name, value)| (name, std::env::var_os(name).unwrap_or(value.into()))),
    );
    run_phases(tier, &environment)
}

/// Runs all phases, also after a failure.
fn run_phases(tier: Tier, environment: &Environment) -> Result<()> {
    let selected = match tier {
        Tier::Quick => format!("{} & {}", tier.filter(), affected()),
        _ => tier.filter(),
    };
    let times = target().join("test-times");
    fs::write(&times, "")?;
    let report = Mutex::new(Report::default());
    let run_phase = |(phase, filter, at_once): &tiers::Phase, profile: &str| {
        let mut nextest = install::nextest(&format!(
            "run {ALL} {} --cargo-quiet --profile {profile} -j {at_once} --no-fail-fast --no-tests=pass",
            tier.targets()
        ))?;
        nextest.args(["--success-output=never", "-E", &format!("{selected} & {filter}")]);
        nextest.envs(environment.clone()).env("UNIBODY_TIMES", &times);
        if profile == "idle" {
            nextest = step::when_idle(nextest.env("NEXTEST_SHOW_PROGRESS", "counter"));
        }
        let junit = format!("target/nextest/{profile}/junit.xml");
        fs::remove_file(&junit).ok();
        let outcome = step(phase, || run(&mut nextest));
        // There is none if no test has begun.
        if let Ok(text) = fs::read_to_string(&junit) {
            report.lock().unwrap().add(&text)?;
        }
        outcome
    };
    let phases = tiers::phases(std::thread::available_parallelism()?.get());
    let outcomes = match tier {
        // Both the seeds and the guests take long in this tier, and the guests leave cores idle.
        Tier::Full => std::thread::scope(|scope| {
            let [computing, nodes, guests] = &phases;
            let computing = scope.spawn(|| run_phase(computing, "idle"));
            [
                run_phase(nodes, "default"),
                run_phase(guests, "default"),
                computing.join().expect("a phase should not panic"),
            ]
        }),
        Tier::Soak => phases.map(|phase| run_phase(&phase, "soak")),
        _ => phases.map(|phase| run_phase(&phase, "default")),
    };
    report::print_slowest(&times)?;
    report.into_inner().unwrap().finish(tier > Tier::Quick)?;
    outcomes.into_iter().collect()
}

/// Gets what the tests need besides their programs.
fn prepare(tier: Tier) -> Result<Environment> {
    let mut environment = Environment::new();
    if tier == Tier::Basic {
        return Ok(environment);
    }
    step("packages, beside the compilation", || {
        environment.extend(prebuilt("minio-server", "minio").map(|minio| ("UNIBODY_MINIO", minio.into())));
        install::packages()?;
        install::client_generator().map(|dir| environment.push(("UNIBODY_PYTHON_TOOLS", dir)))
    })?;
    step("types and lints of the page, beside the compilation", || {
        let path = install::path_with_node()?;
        environment.push(("PATH", path.clone()));
        let npm = |arguments: &str| {
            run(Command::new("npm")
                .args(arguments.split(' '))
                .env("PATH", &path)
                .current_dir("tools/web"))
        };
        npm("ci --ignore-scripts --no-audit --no-fund --prefer-offline")
            .and_then(|()| npm("run --silent check"))
    })?;
    if tier >= Tier::Full {
        step("libguestfs, beside the compilation", install::libguestfs)?;
        step("Debian images, beside the compilation", install::debian_images)?;
        environment.push((
            "UNIBODY_RELEASES",
            step("releases, beside the compilation", install::releases)?,
        ));
    }
    Ok(environment)
}

/// Checks the source, and compiles the tests.
fn compile(tier: Tier) -> Result<()> {
    if tier > Tier::Basic {
        step("format", || run(&mut cargo("fmt --all --check")))?;
        step("lints", || {
            run(&mut cargo(&format!(
                "clippy {ALL} --all-targets --quiet -- --deny warnings"
            )))
        })?;
    }
    if tier > Tier::Quick {
        step("licences and sources", dependencies)?;
    }
    if tier >= Tier::Full {
        step("documentation", || {
            run(cargo(&format!("doc {ALL} --no-deps --quiet")).env("RUSTDOCFLAGS", "--deny warnings"))
        })?;
    }
    step("compilation", || {
        let targets = tier.targets();
        run(&mut install::nextest(&format!("run {ALL} {targets} --no-run"))?)?;
        if tier == Tier::Basic {
            return Ok(());
        }
        let list = output(&mut install::nextest(&format!(
            "list {ALL} {targets} --run-ignored all --message-format oneline"
        ))?)?;
        select::check(
            &list,
            &tiers::LISTS.concat(),
            &fs::read_to_string(".config/nextest.toml")?,
        )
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

/// Runs a Debian under Cloud Hypervisor, in an emulated machine that has KVM.
fn nested() -> Result<()> {
    if std::env::var_os("UNIBODY_CLOUD_HYPERVISOR").is_none() {
        bail!(
            "set UNIBODY_CLOUD_HYPERVISOR to the path of Cloud Hypervisor; docs/using/vms.md says where to get it"
        );
    }
    step("packages", install::packages)?;
    step("Debian under Cloud Hypervisor", || {
        run(&mut install::nextest(&format!(
            "run {ALL} nested:: --run-ignored only --no-capture --profile soak"
        ))?)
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
