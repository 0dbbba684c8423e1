//! Ages the disks of VMs with writes, backups, snapshots and trims, and compares them with fresh ones, restic, another build and
//! Vitastor. `benches/README.md` has the method. Under a test runner it runs as `--quick --skip-counts`.

mod args;
mod ext4;
mod loads;
mod month;
mod site;
mod sleeping;
mod work;

use std::ops::Range;

use args::Args;
use clap::Parser;
use ext4::Ext4;
use loads::Contenders;
use month::{Backup, Guest};
use site::{AGED, FRESH, Site};
use unibody_harness::figures::{range, ratio};
use unibody_harness::{Cost, Job, Upkeep, Vitastor};

const OTHER: &str = "the other program";

/// Prints the samples of our site beside those of each peer, and of the other site.
fn print_rows(what: &str, sites: impl IntoIterator<Item = Vec<f64>>, peers: &[(&str, Vec<f64>)]) {
    let text = |samples: &[f64]| {
        let digits = if samples[0] < 100.0 { 3 } else { 0 };
        match samples {
            [one] => format!("{one:.digits$}"),
            _ => range(&mut samples.to_vec(), digits),
        }
    };
    let mut sites = sites.into_iter();
    let ours = sites.next().expect("our site should be there");
    let peers = Vec::from_iter(peers.iter().cloned().chain(sites.map(|theirs| (OTHER, theirs))));
    if peers.is_empty() {
        println!("| {what} | {} | | |", text(&ours));
    }
    for (name, theirs) in peers {
        let ratio = if theirs.contains(&0.0) {
            String::new()
        } else {
            ratio(&ours, &theirs)
        };
        println!(
            "| {what} | {} | {} ({name}) | {ratio} |",
            text(&ours),
            text(&theirs)
        );
    }
}

fn print_head(title: &str) {
    println!("\n| {title} | Unibody | peer | ratio |\n| --- | --- | --- | --- |");
}

fn counts(args: &Args) -> Option<()> {
    let nights = if args.quick { 1 } else { 7 };
    let all: Vec<_> = args
        .plans()
        .map(|plan| Upkeep::count(plan, nights))
        .collect::<Option<_>>()?;
    let row = |what, count: fn(&Upkeep) -> f64| print_rows(what, all.iter().map(|one| vec![count(one)]), &[]);
    print_head("on an idle cluster");
    row("share of the space that one trim frees", |one| one.freed);
    row("the same with backups", |one| one.freed_with_backups);
    row("backup, MiB read per changed block", |one| one.backup_mib);
    row("merge, KiB sent per changed block", |one| one.merge.sent_kib);
    row("merge, KiB written or zeroed", |one| one.merge.written_kib);
    row("merge, flushes", |one| one.merge.flushes);
    row("device reads per sequential MiB", |one| one.read_new.reads);
    row("the same after the merges", |one| one.read_merged.reads);
    row("flushes per discarded MiB", |one| one.discard.flushes);
    row("the same if unwritten", |one| one.discard_unwritten.flushes);
    Some(())
}

fn backups(guests: &[Guest], sites: usize) {
    let first = Vec::from_iter(guests.iter().map(|guest| &guest.backups[0]));
    let later = Vec::from_iter(guests.iter().flat_map(|guest| &guest.backups[1..]));
    let columns = |runs: &[&Backup], of: fn(&Backup) -> &[f64]| {
        Vec::from_iter((0..sites).map(|site| Vec::from_iter(runs.iter().map(|run| of(run)[site]))))
    };
    for (what, runs) in [("first backup, s", &first), ("nightly backup, s", &later)] {
        let restic = runs.iter().map(|run| run.restic_seconds).collect();
        print_rows(what, columns(runs, |run| &run.seconds), &[("restic", restic)]);
    }
    print_rows(
        "nightly backup, MiB read per written block",
        columns(&later, |run| &run.read),
        &[],
    );
}

/// The device operations for a sequential read of these MiB.
fn pieces(sites: &[Site], mib: &Range<u64>) {
    let length = mib.end - mib.start;
    let job = Job(format!("rw=read bs=1M offset={}M size={length}M", mib.start));
    let cost = |site: &Site, volume| {
        site.nodes
            .cost(length, || job.prepare_volume(site.socket(volume)))
    };
    let (aged, fresh) = (
        Vec::from_iter(sites.iter().map(|site| cost(site, AGED))),
        cost(&sites[0], FRESH),
    );
    let row = |what, of: fn(&Cost) -> f64| {
        print_rows(
            what,
            aged.iter().map(|cost| vec![of(cost)]),
            &[(FRESH, vec![of(&fresh)])],
        );
    };
    row("device reads per sequential MiB", |cost| cost.reads);
    row("MiB that they read", |cost| cost.read_kib / 1024.0);
    row("MiB sent for it", |cost| cost.sent_kib / 1024.0);
}

/// `None` if the machine cannot run the nodes.
fn measure(args: &Args) -> Option<()> {
    if !args.skip_counts {
        counts(args)?;
    }
    let clusters: Vec<_> = args.plans().map(|plan| args.start(plan)).collect::<Option<_>>()?;
    let (clones, week) = (usize::from(args.clones), if args.quick { 1 } else { 7 });
    let place = args.place();
    let image = Ext4::make(place.str("base.raw"), args.bytes());
    let mut sites = Vec::from_iter(
        clusters
            .into_iter()
            .map(|nodes| Site::new(nodes, &image.path, args.bytes(), clones)),
    );
    let mut guests = Vec::from_iter((1..=clones).map(|number| Guest::new(&place, &image, number)));
    // A test leaves the machine's Vitastor alone.
    let vitastor = args
        .bench
        .then(|| Vitastor::find(args.bytes()))
        .flatten()
        .map(|fresh| {
            let aged = fresh.new_clone(args.bytes());
            [fresh, aged]
        });
    for day in 1..=args.days {
        eprintln!("day {day} of {}", args.days);
        let mut peer = vitastor.as_ref().map(|[_, aged]| aged);
        for guest in &mut guests {
            guest.live(&sites, peer.take(), day, day.is_multiple_of(week));
        }
    }
    for site in &sites {
        guests.iter().for_each(|guest| guest.check(&place, site));
    }

    print_head(&format!("after {} days", args.days));
    let held = month::held(&image, &guests) as f64;
    let space = sites.iter().map(|site| vec![site.space() as f64 / held]);
    print_rows("space of one copy over the data held", space, &[]);
    backups(&guests, sites.len());
    for site in &mut sites {
        site.add_fresh(&guests[0].disk.path, args.bytes());
    }
    let (sites, vitastor, mib) = (&sites, vitastor.as_ref(), image.database_mib());
    pieces(sites, &mib);
    Contenders { sites, vitastor }.measure(args, &mib);
    Some(())
}

fn main() {
    let has = |flag: &str| std::env::args().any(|argument| argument == flag);
    // Only `cargo bench` passes `--bench`.
    if has("--bench") {
        measure(&Args::parse()).expect("the machine should be able to run the nodes");
    } else if !has("--list") {
        let mut args = Args::parse_from(["aged", "--quick", "--skip-counts"]);
        args.dir = std::env::temp_dir();
        measure(&args);
    } else if !has("--ignored") {
        println!("aged: test");
    }
}
