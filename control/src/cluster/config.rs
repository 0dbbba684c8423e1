//! The configuration of a node in a cluster, `node.json`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use unibody_client::text;
use unibody_dataplane::disk::spec::DiskSpec;

use unibody_state::{ADDRESSES_MAX, NodeId, Refused, State, check_domain, is_name};

use super::AgentError;
use crate::address::Address;
use crate::durable;
use crate::error::NodeError;
use crate::raft::{ClusterError, Start};
use crate::trust::{self, ClusterSecret, JoinToken, Keyring};

pub(crate) const FILE: &str = "node.json";
const FORMAT: u32 = 1;

/// Why the configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The directory has no node.
    #[error("there is no node in {0}: create one with `unibody node init` or `unibody node join`")]
    None(PathBuf),
    /// The directory has a node already.
    #[error("there is already a node in {0}: start it with `unibody node run`, or choose another directory")]
    Exists(PathBuf),
    /// The cluster does not accept the join token, or cannot be reached.
    #[error("{0}")]
    Token(String),
    /// The file is damaged, or is not a configuration.
    #[error("{path} is not a node's configuration: {why}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// One of the values cannot be used.
    #[error("`{key}` in {path}: {why}")]
    Wrong {
        /// The file.
        path: PathBuf,
        /// The key.
        key: &'static str,
        /// What is wrong, and what to write.
        why: String,
    },
    /// The system refused to read or write the file.
    #[error("{path} can not be used")]
    System {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
}

/// The configuration of a node: `node.json` in the node's directory, mode 0600, because it has the cluster's secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    format: u32,
    /// The cluster's first secret, hexadecimal. The keyring has the later ones.
    secret: String,
    /// The node's name.
    pub name: String,
    /// The address at which the node listens for other nodes and for users of the API, `host:port`.
    pub listen: String,
    /// The address at which others reach the node, `host:port`.
    pub address: String,
    /// Further addresses, at which the node serves only the API and the web console, `host:port`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub web: Vec<String>,
    /// Failure domain of the node's disks, unless a disk names its own.
    pub domain: String,
    /// Memory for VMs, bytes.
    #[serde(deserialize_with = "crate::size::read")]
    pub memory: u64,
    /// The cores that run a reactor each.
    pub cores: Vec<usize>,
    /// Memory for the extent records of each disk, bytes.
    #[serde(deserialize_with = "crate::size::read")]
    pub cache_bytes: usize,
    /// The node's disks, written as for the option `--disk`.
    pub disks: Vec<String>,
    /// Whether faults can be injected into every disk.
    #[serde(default)]
    pub faults: bool,
    /// Seconds after which the disks of a dead node are given up, so that their data is placed elsewhere.
    pub out_after_s: u64,
    /// Addresses of the other nodes. If the node loses its state store, it uses them to join the cluster again, as a
    /// new node. Empty in a cluster of one node.
    #[serde(default)]
    pub seeds: Vec<String>,
    /// Whether the node only votes. It has no cores and disks then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// Why these values are not in the file yet. `None` if they are.
    #[serde(skip)]
    unsaved: Option<String>,
}

/// The settings of a new node.
#[derive(Clone, Debug, Default)]
pub struct NodeSetup {
    /// The name of the node.
    pub name: String,
    /// The address at which the node listens, `host:port`.
    pub listen: String,
    /// The address at which others reach the node, `host:port`.
    pub address: String,
    /// Further addresses, only for the API and the web console.
    pub web: Vec<String>,
    /// Failure domain of the node's disks. If absent, the node's name is used.
    pub domain: Option<String>,
    /// Memory for VMs, bytes.
    pub memory: u64,
    /// The cores that run a reactor each.
    pub cores: Vec<usize>,
    /// Memory for the extent records of each disk, bytes.
    pub cache_bytes: usize,
    /// The node's disks, written as for the option `--disk`.
    pub disks: Vec<String>,
    /// Whether faults can be injected into every disk.
    pub faults: bool,
    /// Time after which the disks of a dead node are given up.
    pub out_after: Duration,
    /// Whether the node only votes.
    pub witness: bool,
}

/// Adds the brackets that are missing in an IPv6 address. A released version accepted such an address, and took
/// everything before the last colon as the host.
fn with_brackets(text: &str) -> Option<String> {
    let (host, port) = text.rsplit_once(':')?;
    let corrected = format!("[{host}]:{port}");
    corrected.parse::<Address>().is_ok().then_some(corrected)
}

/// Checks the addresses for users of a node that listens for other nodes at `listen`.
///
/// # Errors
/// What is wrong with one of them, and what to write.
pub fn check_web(listen: &str, web: &[String]) -> Result<(), String> {
    let is_any = |address: &Address| address.host().parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    let own = listen.parse::<Address>().map_err(|error| error.to_string())?;
    if web.len() > ADDRESSES_MAX {
        return Err(format!("a node has at most {ADDRESSES_MAX} of them"));
    }
    for (number, text) in web.iter().enumerate() {
        let address = text.parse::<Address>().map_err(|error| error.to_string())?;
        let why = if is_any(&address) || address.port() == 0 {
            "can not be put into a link: name one address of this machine, and a port".into()
        } else if address == own || web[..number].contains(text) {
            "is an address of the node already: name one in another network".into()
        } else if is_any(&own) {
            format!(
                "would not be for users alone, since the node listens for other nodes at {listen}: set `listen` to its address in the storage network"
            )
        } else {
            continue;
        };
        return Err(format!("{text} {why}"));
    }
    Ok(())
}

impl NodeConfig {
    pub(crate) fn new(setup: NodeSetup, secret: String, seeds: Vec<String>) -> Self {
        NodeConfig {
            format: FORMAT,
            secret,
            domain: setup.domain.unwrap_or_else(|| setup.name.clone()),
            name: setup.name,
            listen: setup.listen,
            address: setup.address,
            web: setup.web,
            memory: setup.memory,
            cores: setup.cores,
            cache_bytes: setup.cache_bytes,
            disks: setup.disks,
            faults: setup.faults,
            witness: setup.witness,
            out_after_s: setup.out_after.as_secs(),
            seeds,
            unsaved: None,
        }
    }

    /// Creates the configuration of a new node. With a `token` the node joins that cluster, otherwise it starts a new
    /// one.
    ///
    /// # Errors
    /// If there is already a node in `dir`, the token is refused, or the files cannot be written.
    pub fn make(dir: &Path, setup: NodeSetup, token: Option<&JoinToken>) -> Result<Self, ConfigError> {
        let path = dir.join(FILE);
        if path.exists() || dir.join(crate::raft::FILE).exists() {
            return Err(ConfigError::Exists(dir.to_path_buf()));
        }
        let keyring = match token {
            Some(token) => token.redeem().map_err(ConfigError::Token)?,
            None => Keyring::draw(),
        };
        let seeds = token.map(|token| token.seeds.clone()).unwrap_or_default();
        let config = NodeConfig::new(setup, keyring.secrets().remove(0).text.0, seeds);
        durable::make_directory(dir)
            .and_then(|()| keyring.save(dir))
            .map_err(|source| ConfigError::System {
                path: dir.to_path_buf(),
                source,
            })?;
        config.save(dir)?;
        Ok(config)
    }

    /// Removes the files that [`NodeConfig::make`] and a failed start have left in `dir`, so that the node can be
    /// created again. Call this only for a node that never became a member of the cluster.
    ///
    /// # Errors
    /// If the system refuses.
    pub fn unmake(dir: &Path) -> io::Result<()> {
        for file in [FILE, crate::raft::FILE, trust::FILE] {
            match fs::remove_file(dir.join(file)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        // This fails if the directory has other files, which are kept.
        fs::remove_dir(dir).ok();
        Ok(())
    }

    /// Reads the configuration of the node in `dir`.
    ///
    /// # Errors
    /// If there is none, or if it is damaged.
    pub fn load(dir: &Path) -> Result<Self, ConfigError> {
        let path = dir.join(FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(ConfigError::None(dir.to_path_buf()));
            }
            Err(source) => return Err(ConfigError::System { path, source }),
        };
        let damaged = |why: String| ConfigError::Damaged {
            path: path.clone(),
            why,
        };
        let text = text::decode(bytes).map_err(damaged)?;
        let mut config: NodeConfig =
            text::from_json(text.as_bytes()).map_err(|error| damaged(error.to_string()))?;
        if config.format != FORMAT {
            return Err(damaged(format!("its format is {}, not {FORMAT}", config.format)));
        }
        blake3::Hash::from_hex(&config.secret).map_err(|_| damaged("the secret is damaged".into()))?;
        for (key, text) in [("listen", &mut config.listen), ("address", &mut config.address)] {
            if let Some(corrected) = with_brackets(text) {
                let why = format!(
                    "`{key}` in {} is {text}, which is read as {corrected}",
                    path.display()
                );
                tracing::warn!("{why}");
                *text = corrected;
                // Only the running node writes the corrected value into the file. Another process that loads the file
                // may have an old version of it.
                config.unsaved = Some(why);
            }
        }
        Ok(config)
    }

    /// Refuses a configuration by which the node is not what it has joined as.
    pub(super) fn check_role(&self, dir: &Path, is_witness: bool) -> Result<(), ConfigError> {
        let why = format!(
            "the node has joined with {is_witness}: set that again, or remove the node and let it join again"
        );
        let path = dir.join(FILE);
        (self.witness == is_witness)
            .then_some(())
            .ok_or(ConfigError::Wrong {
                path,
                key: "witness",
                why,
            })
    }

    /// Checks the values. This is done before every start, because an operator may have edited the file.
    ///
    /// # Errors
    /// The first key with an invalid value, and what is wrong with it.
    pub fn check(&self, dir: &Path) -> Result<(), ConfigError> {
        let wrong = |key: &'static str, why: String| {
            let path = dir.join(FILE);
            Err(ConfigError::Wrong { path, key, why })
        };
        if !is_name(&self.name) {
            let why =
                "a name has 1 to 64 letters, digits, `-`, `_` and `.`, and begins with a letter or digit";
            return wrong("name", format!("{:?}: {why}", self.name));
        }
        if let Err(why) = check_domain(&self.domain) {
            return wrong("domain", format!("{:?}: {why}", self.domain));
        }
        // `seeds` are not checked, because they come from the other nodes, and a wrong one does no harm.
        for (key, text) in [("listen", &self.listen), ("address", &self.address)] {
            match text.parse::<Address>() {
                Err(error) => return wrong(key, error.to_string()),
                Ok(address) if address.port() == 0 && key == "address" => {
                    return wrong(
                        key,
                        format!("{text} has port 0, at which no other node can reach it: give a port"),
                    );
                }
                Ok(_) => {}
            }
        }
        if let Err(why) = check_web(&self.listen, &self.web) {
            return wrong("web", why);
        }
        if self.witness && !(self.cores.is_empty() && self.disks.is_empty()) {
            return wrong(
                "witness",
                "a witness has no `cores` and `disks`: leave both lists empty".into(),
            );
        }
        if self.cores.is_empty() && !self.witness {
            return wrong(
                "cores",
                "the list is empty: a node needs at least one core".into(),
            );
        }
        for spec in &self.disks {
            if let Err(error) = spec.parse::<DiskSpec>() {
                return wrong(
                    "disks",
                    format!("{spec}: {}", unibody_client::text::chain(&error)),
                );
            }
        }
        Ok(())
    }

    /// Writes the file atomically.
    ///
    /// # Errors
    /// If the system refuses.
    pub fn save(&self, dir: &Path) -> Result<(), ConfigError> {
        let path = dir.join(FILE);
        let text = serde_json::to_vec_pretty(self).expect("a configuration has string keys only");
        durable::replace(&path, &text).map_err(|source| ConfigError::System { path, source })
    }

    /// Records the node's disks and the addresses of the other nodes for the next start. Writes the file if they have
    /// changed, or if it could not be written before.
    pub(super) fn record(&mut self, dir: &Path, me: NodeId, state: &State, disks: Vec<String>) {
        if !self.update(me, state, disks) && self.unsaved.is_none() {
            return;
        }
        let failed = self
            .save(dir)
            .err()
            .map(|error| unibody_client::text::chain(&error));
        // A failure is logged once, not at each attempt.
        if let Some(why) = failed.as_ref().filter(|_| failed != self.unsaved) {
            tracing::warn!("{why}");
        }
        self.unsaved = failed;
    }

    /// Updates the node's disks and the addresses of the other nodes. Returns whether anything has changed.
    fn update(&mut self, me: NodeId, state: &State, disks: Vec<String>) -> bool {
        let mut seeds = self.seeds.clone();
        // A state that does not have this node is out of date.
        if state.nodes.contains_key(&me) {
            let others = state.nodes.iter().filter(|(node, _)| **node != me);
            seeds = others.flat_map(|(_, node)| node.addresses.clone()).collect();
        }
        let old = (
            std::mem::replace(&mut self.disks, disks),
            std::mem::replace(&mut self.seeds, seeds),
        );
        (&old.0, &old.1) != (&self.disks, &self.seeds)
    }

    /// Explains why the cluster refused the node. If the node was a member before, the message says how it can join
    /// again.
    pub(super) fn explain_refusal(&self, dir: &Path, start: &Start, error: ClusterError) -> AgentError {
        match (start, &error) {
            (Start::Resume(_), ClusterError::Refused(Refused::NodeExists(name))) => {
                let why = format!(
                    "the cluster has another node {name}. If that was this node before it lost its part of the cluster's state, it \
                     has to join as a new one: choose another `name` in {}, and start the node again. It keeps its disks and \
                     their data. Then remove the old node with `unibody node remove {name} --force`",
                    dir.join(FILE).display()
                );
                NodeError::Wrong(why).into()
            }
            _ => error.into(),
        }
    }

    pub(crate) fn first_secret(&self) -> ClusterSecret {
        ClusterSecret::first(&self.secret)
    }

    /// The secrets and keys that the node in `dir` has saved.
    pub fn keyring(&self, dir: &Path) -> Keyring {
        Keyring::load(dir, self.first_secret())
    }

    /// The token that users of the API need.
    pub fn api_token(&self, dir: &Path) -> String {
        self.keyring(dir).secret().api_token()
    }
}

#[cfg(test)]
mod tests {
    use unibody_state::fixtures::add_node;

    use super::*;
    use crate::fixtures::node_setup;

    fn setup() -> NodeSetup {
        node_setup("n1", "127.0.0.1:7400", &["/d0"])
    }

    #[test]
    fn a_node_is_created_once_and_can_be_unmade() {
        let first = tempfile::tempdir().unwrap();
        let config = NodeConfig::make(first.path(), setup(), None).unwrap();
        assert_eq!(NodeConfig::load(first.path()).unwrap(), config);
        assert!(matches!(
            NodeConfig::make(first.path(), setup(), None),
            Err(ConfigError::Exists(_))
        ));
        fs::write(first.path().join("other"), "").unwrap();
        NodeConfig::unmake(first.path()).unwrap();
        NodeConfig::unmake(first.path()).unwrap();
        assert!(first.path().join("other").exists());
        NodeConfig::make(first.path(), setup(), None).unwrap();
    }

    #[test]
    fn a_join_token_is_read_back_and_a_damaged_one_is_refused() {
        let text = JoinToken::new(&Keyring::draw(), 1, vec!["127.0.0.1:7400".into()]).to_string();
        let token: JoinToken = text.parse().unwrap();
        assert_eq!(
            format!("{token:?}"),
            r#"JoinToken(["127.0.0.1:7400"])"#,
            "it shows no secret"
        );
        for wrong in ["", "unibody-12-a:1", &text[..40], &text.replace(":7400", "")] {
            assert!(wrong.parse::<JoinToken>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_configuration_has_the_addresses_of_the_other_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = NodeConfig::make(dir.path(), setup(), None).unwrap();
        let mut state = State::default();
        let disks = config.disks.clone();
        let mut update = |state: &State| {
            let changed = config.update(NodeId(1), state, disks.clone());
            (changed, config.seeds.join(" "))
        };
        let mut add = |node: u64, port: u16| {
            let address = format!("10.0.0.{node}:{port}");
            state.apply_all([add_node(NodeId(node), &format!("n{node}"), &address)]);
            state.clone()
        };
        assert_eq!(update(&add(1, 7400)), (false, String::new()));
        assert_eq!(update(&add(2, 7400)), (true, "10.0.0.2:7400".into()));
        assert_eq!(update(&add(2, 7400)), (false, "10.0.0.2:7400".into()));
        assert_eq!(update(&add(2, 7401)), (true, "10.0.0.2:7401".into()));
        assert_eq!(update(&State::default()), (false, "10.0.0.2:7401".into()));
    }

    #[test]
    fn edited_values_are_checked() {
        type Edit = fn(&mut NodeConfig);
        let dir = tempfile::tempdir().unwrap();
        let config = NodeConfig::make(dir.path(), setup(), None).unwrap();
        let edited = |edit: Edit| {
            let mut config = config.clone();
            edit(&mut config);
            config.check(dir.path()).map_err(|error| error.to_string())
        };
        assert_eq!(edited(|_| {}), Ok(()));
        assert_eq!(edited(|config| config.listen = "[fd00::1]:0".into()), Ok(()));
        // Released versions accepted such an address for a node, so it may be among the seeds of other nodes.
        assert_eq!(edited(|config| config.seeds = vec!["::1:7400".into()]), Ok(()));
        let wrong: [(&str, Edit); 11] = [
            ("web", |config| config.web = vec!["0.0.0.0:443".into()]),
            ("web", |config| config.web = vec![config.listen.clone()]),
            ("web", |config| {
                (config.listen, config.web) = ("[::]:7400".into(), vec!["a:443".into()])
            }),
            ("name", |config| config.name = "a b".into()),
            ("domain", |config| config.domain = String::new()),
            ("listen", |config| config.listen = "fd00::1:7400".into()),
            ("listen", |config| config.listen = "10.0.0.1".into()),
            ("address", |config| config.address = "10.0.0.1:0".into()),
            ("address", |config| config.address = "10.0.0.1:74000".into()),
            ("cores", |config| config.cores.clear()),
            ("disks", |config| config.disks = vec!["/d,color=red".into()]),
        ];
        for (key, edit) in wrong {
            let why = edited(edit).unwrap_err();
            assert!(why.starts_with(&format!("`{key}` in ")), "{why}");
        }
    }

    /// Nodes whose configuration has such an address keep working after an upgrade.
    #[test]
    fn an_ipv6_address_without_brackets_gets_them() {
        let dir = tempfile::tempdir().unwrap();
        let config = NodeConfig::make(dir.path(), setup(), None).unwrap();
        for (old, corrected) in [
            ("::1:7400", "[::1]:7400"),
            ("fd00:1:2:3:4:5:6:7:7400", "[fd00:1:2:3:4:5:6:7]:7400"),
            ("fe80::1%eth0:7400", "[fe80::1%eth0]:7400"),
        ] {
            let (listen, address) = (old.to_owned(), old.to_owned());
            let released = NodeConfig {
                listen,
                address,
                ..config.clone()
            };
            released.save(dir.path()).unwrap();
            let mut loaded = NodeConfig::load(dir.path()).unwrap();
            assert_eq!((&*loaded.listen, &*loaded.address), (corrected, corrected));
            loaded.check(dir.path()).unwrap();
            // Once the node runs, the file has the corrected address too.
            let disks = loaded.disks.clone();
            loaded.record(dir.path(), NodeId(1), &State::default(), disks);
            let text = fs::read_to_string(dir.path().join(FILE)).unwrap();
            assert_eq!(text.matches(&format!("\"{corrected}\"")).count(), 2, "{text}");
            assert_eq!(NodeConfig::load(dir.path()).unwrap(), loaded);
        }
        for other in ["10.0.0.1:7400", "[::1]:7400", "fd00::1", "n1:7400", "n1"] {
            assert_eq!(with_brackets(other), None, "{other}");
        }
    }

    #[test]
    fn a_failed_write_is_repeated_later() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = NodeConfig::make(dir.path(), setup(), None).unwrap();
        let mut record = || {
            let disks = vec!["/d0".into(), "/d1".into()];
            config.record(dir.path(), NodeId(1), &State::default(), disks);
            NodeConfig::load(dir.path()).unwrap().disks.len()
        };
        // The new file cannot be created while there is a directory with its name.
        let obstacle = dir.path().join("node.new");
        fs::create_dir(&obstacle).unwrap();
        assert_eq!((record(), record()), (1, 1));
        fs::remove_dir(&obstacle).unwrap();
        assert_eq!(record(), 2);
    }

    /// Operators edit the file, and some editors change its encoding or its line ends.
    #[test]
    fn the_file_is_read_in_every_usual_encoding() {
        let dir = tempfile::tempdir().unwrap();
        let config = NodeConfig::make(dir.path(), setup(), None).unwrap();
        let path = dir.path().join(FILE);
        let text = fs::read_to_string(&path).unwrap().replace('\n', "\r\n");
        let utf16 = "\u{feff}".to_owned() + &text;
        let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [
            text.clone().into_bytes(),
            format!("\u{feff}{text}").into_bytes(),
            utf16,
        ] {
            fs::write(&path, saved).unwrap();
            assert_eq!(NodeConfig::load(dir.path()).unwrap(), config);
        }
        for (wrong, says) in [
            (
                text.replacen("\"name\"", "\"name\": \"n2\", \"name\"", 1),
                "duplicate field `name`",
            ),
            (
                text.replacen("\"faults\"", "\"fault\"", 1),
                "unknown field `fault`",
            ),
        ] {
            fs::write(&path, wrong).unwrap();
            let error = NodeConfig::load(dir.path()).unwrap_err().to_string();
            assert!(error.contains(says) && error.contains("line "), "{error}");
        }
    }

    #[test]
    fn an_invalid_configuration_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(NodeConfig::load(dir.path()), Err(ConfigError::None(_))));
        fs::write(dir.path().join(FILE), "{}").unwrap();
        assert!(matches!(
            NodeConfig::load(dir.path()),
            Err(ConfigError::Damaged { .. })
        ));
    }
}
