//! `unibody serve`: one node's data plane in the foreground, from flags or from a TOML file.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Args;
use serde::Deserialize;
use unibody_client::socket::VolumeSpec;
use unibody_client::text;
use unibody_client::text::whole_path;
use unibody_control::alone::{Alone, Options};
use unibody_dataplane::disk::spec::{Backend, DiskSpec, split};

use super::log::LogArgs;
use super::systemd;
use crate::machine::{CACHE_BYTES_DEFAULT, Machine};
use crate::output::{self, Out, parse_size};

#[derive(Args)]
pub(crate) struct ServeArgs {
    /// Read cores, disks, volumes and the rest from this TOML file; flags add to it.
    #[arg(long)]
    config: Option<PathBuf>,
    /// One polled reactor on each of these cores, for example 0 or 0,1 [default: 0].
    #[arg(long, value_delimiter = ',')]
    cores: Vec<usize>,
    /// A disk: a formatted file or block device, `mem:2G`, or `null:1G`; `,domain=a` names its failure domain,
    /// and `,class=hdd` its class.
    #[arg(long = "disk", value_name = "SPEC")]
    disks: Vec<String>,
    /// A volume: `NAME,size=1G,copies=2,width=4,unit=256K,socket=PATH,queues=1,read-only`, all but NAME optional. It is
    /// created if the state does not know it. `code=4+2`, `class=`, `cold-class=` and `cold-after=` are as for `volume create`.
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// The node's state directory; required with persistent disks.
    #[arg(long)]
    state: Option<PathBuf>,
    /// The control socket [default: control.sock in the state directory; none without one].
    #[arg(long, value_name = "SOCKET")]
    control: Option<PathBuf>,
    /// Memory for extent records, for each disk: 4 KiB cover 2 MiB of data [default: 64M].
    #[arg(long, value_parser = parse_size)]
    cache: Option<u64>,
    /// Choose the cores and the cache from this machine and the disks given, as `node init` does, unless they are set.
    #[arg(long)]
    auto: bool,
    /// Put a fault injector in front of every disk, for drills (`disk fault`). It makes disks a little slower.
    #[arg(long)]
    faults: bool,
    #[command(flatten)]
    pub(crate) log: LogArgs,
}

/// The file behind `--config`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ServeFile {
    cores: Vec<usize>,
    disks: Vec<String>,
    volumes: Vec<String>,
    state: Option<PathBuf>,
    control: Option<PathBuf>,
    cache: Option<String>,
}

pub(crate) fn run(args: ServeArgs, out: Out) -> Result<()> {
    let options = options(args)?;
    let sockets: Vec<_> = options.volumes.iter().filter_map(|v| v.socket.clone()).collect();
    let stop = unibody_control::stop_on_signals().context("signals can not be caught")?;
    raise_file_limit();
    let reachable = options.control.is_some();
    let node = Alone::start(options)?;
    for socket in &sockets {
        tracing::info!("serving {}", socket.display());
    }
    if !reachable {
        tracing::info!(
            "`unibody status` and other commands can not reach this node: to change that, start it with --control \
             ./control.sock and give them the same"
        );
    }
    match out.json {
        true => output::tell(serde_json::json!({ "ready": true, "sockets": sockets })),
        false => output::tell("ready"),
    }
    systemd::is_ready();
    node.run(stop)?;
    Ok(())
}

/// A thousand devices need ten thousand descriptors: takes what the system allows.
pub(crate) fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If the limit cannot be raised, a few devices still work, and the first device beyond the limit reports the cause.
    setrlimit(Resource::Nofile, limit).ok();
}

fn options(args: ServeArgs) -> Result<Options> {
    let file = match &args.config {
        Some(path) => read_file(path)?,
        None => ServeFile::default(),
    };
    let texts: Vec<String> = file.disks.into_iter().chain(args.disks).collect();
    if texts.is_empty() {
        bail!(
            "a node needs disks: add --disk ./d0.img (after `unibody disk format ./d0.img --size 8G`) or --disk mem:2G"
        );
    }
    let disks = texts
        .iter()
        .map(|text| {
            let spec = text
                .parse::<DiskSpec>()
                .with_context(|| format!("--disk {text}"))?;
            if let Backend::Path(path) = &spec.backend {
                // The node remembers the whole path.
                whole_path(path)?;
            }
            Ok(spec)
        })
        .collect::<Result<Vec<_>>>()?;
    let volumes = file
        .volumes
        .iter()
        .chain(&args.volumes)
        .map(|text| parse_volume(text).with_context(|| format!("--volume {text}")))
        .collect::<Result<Vec<_>>>()?;
    let state = args.state.or(file.state);
    if state.is_none() && disks.iter().any(|disk| matches!(disk.backend, Backend::Path(_))) {
        bail!("persistent disks need a state directory: add --state ./state");
    }
    let cores = if args.cores.is_empty() {
        file.cores
    } else {
        args.cores
    };
    let machine = args.auto.then(|| Machine::read(&disks));
    let cache = match (args.cache, file.cache) {
        (Some(bytes), _) => bytes,
        (None, Some(text)) => parse_size(&text).map_err(anyhow::Error::msg).context("cache")?,
        (None, None) => machine.as_ref().map_or(CACHE_BYTES_DEFAULT, Machine::cache_bytes),
    };
    Ok(Options {
        cores: if cores.is_empty() {
            machine.as_ref().map_or(vec![0], Machine::cores)
        } else {
            cores
        },
        disks,
        volumes,
        control: args
            .control
            .or(file.control)
            .or_else(|| state.as_ref().map(|dir| dir.join("control.sock"))),
        state,
        cache_bytes: cache as usize,
        faults: args.faults,
    })
}

fn read_file(path: &Path) -> Result<ServeFile> {
    let text = text::read_file(path)?;
    toml::from_str(&text).with_context(|| format!("{} is not a serve file", path.display()))
}

fn parse_volume(text: &str) -> Result<VolumeSpec> {
    let parts = split(text);
    let mut parts = parts.iter().map(String::as_str);
    let name = parts.next().unwrap_or_default().to_owned();
    let mut spec = VolumeSpec {
        name,
        ..VolumeSpec::default()
    };
    let mut given = Vec::new();
    for part in parts {
        let (key, value) = part.split_once('=').unwrap_or((part, ""));
        if given.contains(&key) {
            bail!("{key} is given twice: leave one out");
        }
        given.push(key);
        let number = || {
            value
                .parse::<u32>()
                .with_context(|| format!("{key}={value}: a number is needed"))
        };
        let bytes = || {
            parse_size(value)
                .map_err(anyhow::Error::msg)
                .with_context(|| format!("{key}={value}"))
        };
        match key {
            "size" => spec.size = Some(bytes()?),
            "copies" => spec.mirror = Some(number()?),
            "code" => spec.layout.code = Some(value.parse().map_err(anyhow::Error::msg)?),
            "class" => spec.layout.class = Some(value.into()),
            "cold-class" => spec.layout.cold_class = Some(value.into()),
            "cold-after" => {
                spec.layout.cold_after =
                    Some(crate::flags::time::any_seconds(value).map_err(anyhow::Error::msg)?)
            }
            "width" => spec.stripe_width = Some(number()?),
            "unit" => spec.stripe_unit = Some(bytes()?),
            "socket" => spec.socket = Some(PathBuf::from(value)),
            "queues" => spec.queues = Some(number()?.try_into().context("queues: at most 65535")?),
            "read-only" if value.is_empty() => spec.read_only = true,
            _ => bail!(
                "{key}: unknown; use size, copies, code, class, cold-class, cold-after, width, unit, socket, queues or read-only"
            ),
        }
    }
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Options are compared as a whole, so what is added to them later is compared too.
    #[test]
    fn a_file_says_what_flags_say() {
        #[derive(clap::Parser)]
        struct Flags {
            #[command(flatten)]
            args: ServeArgs,
        }
        let given = |words: &[&str]| {
            let Flags { args } = clap::Parser::parse_from([&["serve"], words].concat());
            format!("{:?}", options(args).unwrap())
        };
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        std::fs::write(
            &file,
            "cores = [2, 5]\ndisks = ['a.img,domain=x', 'mem:1G']\nvolumes = ['v,size=1G,queues=4']\nstate = 's'\n\
             control = 'c.sock'\ncache = '16M'\n",
        )
        .unwrap();
        let file = ["--config", file.to_str().unwrap()];
        let flags = "--cores 2,5 --disk a.img,domain=x --disk mem:1G --volume v,size=1G,queues=4 --state s \
                     --control c.sock --cache 16M";
        let flags: Vec<_> = flags.split(' ').collect();
        assert_eq!(given(&file), given(&flags));
        // Without the cores, and what comes after the state.
        assert_ne!(given(&file), given(&flags[2..10]));
        let wins = given(&[&file[..], &["--cores", "3", "--cache", "8M"]].concat());
        assert!(
            wins.contains("cores: [3]") && wins.contains(&format!("cache_bytes: {}", 8 << 20)),
            "{wins}"
        );
        assert_eq!(given(&file), given(&[&file[..], &["--auto"]].concat()));
        let default = format!("cache_bytes: {CACHE_BYTES_DEFAULT},");
        assert!(given(&["--disk", "mem:1T"]).contains(&default));
        assert!(!given(&["--disk", "mem:1T", "--auto"]).contains(&default));
    }

    #[test]
    fn a_volume_is_read_from_one_flag() {
        let spec = parse_volume("bench,size=1G,copies=2,socket=/run/x.sock,read-only").unwrap();
        assert_eq!(
            (spec.name.as_str(), spec.size, spec.mirror),
            ("bench", Some(1 << 30), Some(2))
        );
        assert_eq!(spec.socket.as_deref(), Some(Path::new("/run/x.sock")));
        assert!(spec.read_only);
        let spec = parse_volume("v,socket=/run/a,,b.sock").unwrap();
        assert_eq!(spec.socket.as_deref(), Some(Path::new("/run/a,b.sock")));
    }

    #[test]
    fn a_wrong_volume_flag_says_what_to_use() {
        let error = format!("{:#}", parse_volume("bench,sise=1G").unwrap_err());
        assert!(error.contains("sise") && error.contains("use size"), "{error}");
        let twice = parse_volume("bench,size=1G,size=2G").unwrap_err().to_string();
        assert!(twice.contains("size is given twice"), "{twice}");
        assert!(parse_volume("bench,copies=two").is_err());
        assert!(parse_volume("bench,size=1Q").is_err());
    }
}
