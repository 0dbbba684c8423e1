//! Writes the directory of a rescued node. The files that it replaces stay in `before-rescue-N`.

use std::path::Path;
use std::{fs, io};

use unibody_client::text::chain;
use unibody_dataplane::disk::spec::DiskSpec;
use unibody_state::{NodeId, State};

use super::plan::Plan;
use super::survey::{KEY_FILE, Survey, kept_in};
use super::{Options, Rescued};
use crate::cluster::{CONFIG_FILE, NodeConfig, NodeSetup};
use crate::state_store::file::{self, FileStore, OpenError};
use crate::trust::Keyring;
use crate::{durable, network, raft, trust};

type Failure = Box<dyn std::error::Error>;

fn keep_old(dir: &Path, files: &[&str]) -> io::Result<()> {
    durable::make_directory(dir)?;
    let kept = kept_in(dir).find(|path| !path.exists()).unwrap_or_default();
    for file in files.iter().filter(|file| dir.join(file).exists()) {
        durable::make_directory(&kept)?;
        fs::copy(dir.join(file), kept.join(file))?;
        fs::File::open(kept.join(file))?.sync_all()?;
        durable::flush_directory(&kept)?;
    }
    Ok(())
}

/// The disks of this machine that the state knows. Each keeps its failure domain, also in another machine.
fn disks(survey: &Survey, state: &State, node: NodeId) -> Vec<String> {
    let known = survey.offer.disks.iter().filter_map(|(disk, offered)| {
        let (record, mut spec) = (state.disks.get(disk)?, offered.spec.parse::<DiskSpec>().ok()?);
        if node != NodeId::LOCAL && (record.node != node || !record.domain.is_empty()) {
            spec.domain = spec.domain.or(state.domain_of(*disk).map(str::to_owned));
        }
        Some(spec.to_string())
    });
    let mut all = Vec::from_iter(known);
    all.sort();
    all
}

fn unwritten(dir: &Path) -> impl Fn(Failure) -> String {
    move |why| format!("{} can not be written: {}", dir.display(), chain(&*why))
}

pub(super) fn standalone(dir: &Path, survey: &Survey, plan: &Plan) -> Result<Rescued, String> {
    let write = || -> Result<(), Failure> {
        keep_old(dir, &file::FILES)?;
        // A damaged state is replaced too.
        if let Err(error @ OpenError::InUse(_)) = FileStore::open(Some(dir)) {
            return Err(error.into());
        }
        let [state, changes] = file::FILES.map(|name| dir.join(name));
        durable::replace(&state, &file::encode(&plan.state))?;
        Ok(durable::replace(&changes, b"")?)
    };
    write().map_err(unwritten(dir))?;
    Ok(Rescued {
        node: None,
        disks: disks(survey, &plan.state, NodeId::LOCAL),
        report: plan.report.clone(),
    })
}

pub(super) fn member(
    options: &Options,
    survey: &Survey,
    plan: &Plan,
    node: NodeId,
    listen: &str,
) -> Result<Rescued, String> {
    let (dir, state, record) = (&options.dir, &plan.state, &plan.state.nodes[&node]);
    // The first secret names the network devices that a survivor still has, and admits nobody any more.
    let old = NodeConfig::load(dir).ok().filter(|config| !config.witness);
    if old.is_none() {
        network::remove_orphans(state, node).map_err(|why| format!("old network devices can not be removed: {why}. Reboot this machine, and repeat the rescue on all"))?;
    }
    let mut config = old.unwrap_or_else(|| {
        let setup = NodeSetup {
            web: record.web.clone(),
            memory: record.memory.min(options.defaults.memory),
            ..options.defaults.clone()
        };
        NodeConfig::new(setup, crate::random::draw(), Vec::new())
    });
    (config.name, config.domain) = (record.name.clone(), record.domain.clone());
    (config.listen, config.address) = (listen.into(), record.addresses[0].clone());
    config.disks = disks(survey, state, node);
    config.seeds = plan
        .machines
        .keys()
        .filter(|address| **address != config.address)
        .cloned()
        .collect();
    let write = || -> Result<(), Failure> {
        keep_old(dir, &[raft::FILE, trust::FILE, CONFIG_FILE])?;
        let (new, voter) = (
            dir.join("rescue"),
            plan.machines.values().next().map_or(node, |(_, first)| *first),
        );
        if new.exists() {
            fs::remove_dir_all(&new)?;
        }
        raft::rescue::create(&new, state, node, voter)?;
        // The store goes first, so that the old one never meets the new secret. Keys of a later rotation would hide that secret.
        durable::replace(&dir.join(trust::FILE), b"")?;
        fs::rename(new.join(raft::FILE), dir.join(raft::FILE))?;
        durable::flush_directory(dir)?;
        let keyring = Keyring::new(vec![config.first_secret()]);
        keyring.follow(state);
        keyring.save(dir)?;
        config.save(dir)?;
        fs::remove_file(dir.join(KEY_FILE)).ok();
        Ok(fs::remove_dir_all(&new)?)
    };
    write().map_err(unwritten(dir))?;
    Ok(Rescued {
        node: Some(config.name),
        disks: config.disks,
        report: plan.report.clone(),
    })
}
