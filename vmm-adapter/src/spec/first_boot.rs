//! The seed disk from which cloud-init reads a guest's login, host name and network settings (data source "NoCloud").
//!
//! Each start writes the disk to the VM's runtime directory, so it needs no volume. cloud-init repeats its first-boot setup only
//! when [`CloudInit::instance`] has changed, so a VM that moves keeps its ssh host keys.

use std::io::{Cursor, Write};
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::addresses::network_config;
use super::{Once, Revoked, SetupStep, SpecError, VmSpec, check_name, invalid};
use crate::user_data::{is_mime, of_each_boot};

/// Maximum size of the user data, and of a network configuration, in bytes.
pub const USER_DATA_MAX: usize = 32 << 10;
/// Maximum number of ssh keys.
const KEYS_MAX: usize = 64;
/// Default name of the guest's login user.
pub const USER: &str = "vm";
/// Size of the seed disk in bytes, with room for the file system's metadata.
const DISK: usize = 1 << 20;

/// The settings for cloud-init.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CloudInit {
    /// The instance id. When it changes, cloud-init repeats its first-boot setup, except for the steps in `once`.
    pub instance: String,
    /// The guest's host name. The default is the VM's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Name of the user who may log in and become root. The default is [`USER`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Public keys for ssh, as in `authorized_keys`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ssh_keys: Vec<String>,
    /// The user's password, hashed as in `/etc/shadow`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// Additional user data, such as a script or a `#cloud-config` document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user_data: Option<String>,
    /// A whole network configuration of cloud-init, in place of the one that follows from the VM's interfaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_config: Option<String>,
    /// Whether the guest applies its network configuration at every boot, and not only at the first. One with static addresses or
    /// `network_config` always does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub update_network: bool,
    /// What the guest gets only once. Without this key it has got everything, unless the VM is new.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub once: Option<Once>,
    /// The keys and users that no longer open the guest.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub revoked: Revoked,
}

impl CloudInit {
    pub(crate) fn check(&self) -> Result<(), SpecError> {
        check_name("cloud_init.instance", &self.instance)?;
        for (field, name) in [
            ("cloud_init.hostname", &self.hostname),
            ("cloud_init.user", &self.user),
        ] {
            name.as_ref().map_or(Ok(()), |name| check_name(field, name))?;
        }
        if self.ssh_keys.len() > KEYS_MAX {
            let problem = format!("{} are too many; at most {KEYS_MAX}", self.ssh_keys.len());
            return Err(invalid("cloud_init.ssh_keys", problem));
        }
        // A private key begins with dashes and has several lines.
        let is_key = |key: &String| key.contains(' ') && !key.contains('\n') && !key.starts_with('-');
        if !self.ssh_keys.iter().all(is_key) {
            let problem = "each is one line, as in a file whose name ends in .pub";
            return Err(invalid("cloud_init.ssh_keys", problem));
        }
        if self.password.as_ref().is_some_and(|hash| !hash.starts_with('$')) {
            let problem = "is not a password hash; `openssl passwd -6` makes one";
            return Err(invalid("cloud_init.password", problem));
        }
        for (field, text) in [
            ("cloud_init.user_data", &self.user_data),
            ("cloud_init.network_config", &self.network_config),
        ] {
            if let Some(text) = text.as_ref().filter(|text| text.len() > USER_DATA_MAX) {
                return Err(invalid(
                    field,
                    format!("has {} bytes; at most {USER_DATA_MAX}", text.len()),
                ));
            }
        }
        self.revoked.check()
    }

    /// A new instance id. It does not include the VM's name: together they could exceed the length limit.
    pub fn new_instance() -> String {
        format!("{:x}", UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos())
    }

    /// Builds the image of the seed disk.
    ///
    /// # Errors
    /// The files do not fit on the disk, or the network configuration cannot be made.
    pub(crate) fn disk(&self, vm: &VmSpec) -> std::io::Result<Vec<u8>> {
        let mut disk = Cursor::new(vec![0; DISK]);
        let options = fatfs::FormatVolumeOptions::new().volume_label(*b"CIDATA     ");
        fatfs::format_volume(&mut disk, options)?;
        let files = fatfs::FileSystem::new(&mut disk, fatfs::FsOptions::new())?;
        let texts = [
            ("meta-data", self.meta_data(&vm.name)),
            ("user-data", self.user_data_file(vm.updates_network())),
        ];
        let network = self
            .network_config
            .clone()
            .or(network_config(&vm.networks)?)
            .map(|text| ("network-config", text));
        for (name, text) in texts.into_iter().chain(network) {
            files.root_dir().create_file(name)?.write_all(text.as_bytes())?;
        }
        files.unmount()?;
        Ok(disk.into_inner())
    }

    fn meta_data(&self, vm: &str) -> String {
        let name = self.hostname.as_deref().unwrap_or(vm);
        // JSON is valid YAML, and its quoting keeps user input from being read as YAML syntax.
        // The keys are here as well as in the user data, where a `#cloud-config` of the user would replace them.
        json!({ "instance-id": self.seed_instance(), "local-hostname": name, "public-keys": self.ssh_keys })
            .to_string()
    }

    pub(super) fn user_data_file(&self, updates_network: bool) -> String {
        let mut config = json!({ "user": { "name": self.user.as_deref().unwrap_or(USER) } });
        // The schema of cloud-init forbids an empty list.
        if !self.ssh_keys.is_empty() {
            config["ssh_authorized_keys"] = json!(self.ssh_keys);
        }
        if let Some(hash) = &self.password {
            // `password` would take a hash of a kind that cloud-init does not know for the password itself.
            config["user"]["hashed_passwd"] = json!(hash);
            config["user"]["lock_passwd"] = json!(false);
            config["chpasswd"] = json!({ "expire": false });
        }
        if updates_network {
            config["updates"] = json!({ "network": { "when": ["boot-new-instance", "boot"] } });
        }
        // cloud-init would lock the password that the user data has set.
        if self.once().user_data == SetupStep::Skipped {
            config["user"]["lock_passwd"] = json!(false);
        }
        if self.once().host_keys == SetupStep::Skipped {
            config["ssh_deletekeys"] = json!(false);
        }
        let ours = format!("#cloud-config\n{config}\n");
        let theirs = match self.once().user_data {
            SetupStep::Skipped => self.user_data.as_deref().and_then(of_each_boot),
            _ => self.user_data.clone(),
        };
        let theirs = theirs.as_deref();
        let revoking = self.revoking_script();
        if theirs.is_none() && revoking.is_none() {
            return ours;
        }
        let end = boundary(&ours, theirs.unwrap_or_default());
        let part = |kind: &str, text: &str| {
            let text = quoted(text);
            format!("--{end}\nContent-Type: {kind}\nContent-Transfer-Encoding: quoted-printable\n\n{text}\n")
        };
        let revoking = revoking.map_or(String::new(), |script| part("text/cloud-boothook", &script));
        let theirs = match theirs {
            None => String::new(),
            // MIME user data has its own headers, so it is a valid part as it is. cloud-init walks through its nested parts.
            Some(theirs) if is_mime(theirs) => format!("--{end}\n{}\n", theirs.trim_start()),
            // cloud-init detects the type of a text/plain part from its first line.
            Some(theirs) => part("text/plain", theirs),
        };
        format!(
            "MIME-Version: 1.0\nContent-Type: multipart/mixed; boundary=\"{end}\"\n\n{}{revoking}{theirs}--{end}--\n",
            part("text/cloud-config", &ours),
        )
    }
}

/// Encodes a text as quoted-printable. cloud-init's MIME parser corrupts non-ASCII characters that are not encoded.
fn quoted(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'\n' | b'!'..=b'<' | b'>'..=b'~' => quoted.push(char::from(byte)),
            _ => quoted += &format!("={byte:02X}"),
        }
    }
    quoted
}

/// A MIME boundary that occurs in neither text.
fn boundary(ours: &str, theirs: &str) -> String {
    let names = (0..).map(|number| format!("part-{number}"));
    let is_free = |name: &String| !ours.contains(name.as_str()) && !theirs.contains(name.as_str());
    names.into_iter().find(is_free).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn read(disk: &[u8], name: &str) -> String {
        let files = fatfs::FileSystem::new(Cursor::new(disk.to_vec()), fatfs::FsOptions::new()).unwrap();
        assert_eq!(files.volume_label_as_bytes().trim_ascii_end(), b"CIDATA");
        let mut text = String::new();
        files
            .root_dir()
            .open_file(name)
            .unwrap()
            .read_to_string(&mut text)
            .unwrap();
        text
    }

    fn cloud_init() -> CloudInit {
        CloudInit {
            instance: "i-1".into(),
            ssh_keys: vec!["ssh-ed25519 AAAA me@here: \"x\"".into()],
            password: Some("$6$a$b".into()),
            ..CloudInit::default()
        }
    }

    fn vm(cloud_init: &CloudInit) -> VmSpec {
        VmSpec {
            cloud_init: Some(cloud_init.clone()),
            ..VmSpec::new("web1", super::super::Memory(1 << 30))
        }
    }

    #[test]
    fn the_seed_disk_has_meta_data_and_user_data() {
        let disk = cloud_init().disk(&vm(&cloud_init())).unwrap();
        let meta: serde_json::Value = serde_json::from_str(&read(&disk, "meta-data")).unwrap();
        assert_eq!(
            meta,
            json!({ "instance-id": "i-1", "local-hostname": "web1", "public-keys": cloud_init().ssh_keys })
        );
        let text = read(&disk, "user-data");
        let config = text.strip_prefix("#cloud-config\n").unwrap();
        let config: serde_json::Value = serde_json::from_str(config).unwrap();
        assert_eq!(config["user"]["name"], "vm");
        assert_eq!(config["ssh_authorized_keys"][0], cloud_init().ssh_keys[0]);
        assert_eq!(config["user"]["hashed_passwd"], "$6$a$b");
        assert_eq!(config["user"]["lock_passwd"], false);
        assert!(config.get("password").is_none());
    }

    #[test]
    fn user_data_has_no_empty_list_of_keys() {
        let mut keyless = cloud_init();
        keyless.ssh_keys.clear();
        assert!(!keyless.user_data_file(false).contains("ssh_authorized_keys"));
    }

    #[test]
    fn only_a_guest_that_asks_for_it_has_its_network_set_at_every_boot() {
        let seed = |cloud_init: CloudInit, keys: &str| {
            let networks =
                vec![toml::from_str(&format!("network = 'n'\nmac = '52:00:00:00:00:01'\n{keys}")).unwrap()];
            let disk = cloud_init
                .disk(&VmSpec {
                    networks,
                    ..vm(&cloud_init)
                })
                .unwrap();
            (
                read(&disk, "user-data").contains("\"boot\""),
                read(&disk, "network-config"),
            )
        };
        assert!(!seed(cloud_init(), "").0);
        assert!(
            seed(
                CloudInit {
                    update_network: true,
                    ..cloud_init()
                },
                ""
            )
            .0
        );
        let (updates, config) = seed(cloud_init(), "ip = ['192.0.2.5/24']");
        assert!(updates && config.contains("192.0.2.5/24"), "{config}");
        let network_config = Some("version: 2\n".to_owned());
        assert_eq!(
            seed(
                CloudInit {
                    network_config,
                    ..cloud_init()
                },
                ""
            ),
            (true, "version: 2\n".into())
        );
    }

    #[test]
    fn additional_user_data_is_a_separate_mime_part() {
        let theirs = "#!/bin/sh\necho part-0 é=1 > /x\n";
        let more = CloudInit {
            user_data: Some(theirs.into()),
            ..cloud_init()
        };
        let text = read(&more.disk(&vm(&more)).unwrap(), "user-data");
        let encoded = "#!/bin/sh\necho=20part-0=20=C3=A9=3D1=20>=20/x\n";
        assert!(
            text.contains(&format!("quoted-printable\n\n{encoded}\n--part-1--")),
            "{text}"
        );
        assert!(text.contains("quoted-printable\n\n#cloud-config\n"), "{text}");
    }

    #[test]
    fn multipart_user_data_keeps_its_headers() {
        let theirs =
            "Content-Type: multipart/mixed;\n boundary=B\nMIME-Version: 1.0\n\n--B\n\n#!/bin/sh\n--B--\n";
        let more = CloudInit {
            user_data: Some(theirs.into()),
            ..cloud_init()
        };
        let text = more.user_data_file(false);
        assert!(
            text.ends_with(&format!("\n--part-0\n{theirs}\n--part-0--\n")),
            "{text}"
        );
        assert!(!is_mime("#!/bin/sh\nContent-Type: text/html\n"));
    }

    #[test]
    fn a_private_key_and_a_plain_password_are_refused() {
        cloud_init().check().unwrap();
        let private = "-----BEGIN OPENSSH PRIVATE KEY-----\nx\n";
        let key = CloudInit {
            ssh_keys: vec![private.into()],
            ..cloud_init()
        };
        assert!(key.check().unwrap_err().to_string().contains(".pub"));
        let password = CloudInit {
            password: Some("secret".into()),
            ..cloud_init()
        };
        let error = password.check().unwrap_err().to_string();
        assert!(error.contains("openssl") && !error.contains("secret"), "{error}");
    }
}
