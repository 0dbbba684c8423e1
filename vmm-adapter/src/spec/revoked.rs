//! Takes replaced ssh keys and users out of a guest. cloud-init itself only adds them.

use serde::{Deserialize, Serialize};

use super::{CloudInit, SpecError, USER, check_name, invalid};

/// A key is known by so many characters at its end. Whole RSA keys would soon fill a definition.
const TAIL_CHARS: usize = 40;
/// Most keys, and most users. The oldest are forgotten first.
const ENTRIES_MAX: usize = 256;

/// What the settings had earlier. A cluster keeps this record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Revoked {
    /// The ends of public keys. They are removed from all accounts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// Users. Their passwords are locked, and they lose the keys of the settings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub users: Vec<String>,
    /// The instance id that the guest gets, if a key or user was replaced. Under one that it has had, cloud-init would not add their successors.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
}

/// Whether a text is the end of a key. A shell gets it unquoted.
fn is_tail(text: &str) -> bool {
    text.len() == TAIL_CHARS
        && text
            .bytes()
            .all(|c| c.is_ascii_alphanumeric() || b"+/=".contains(&c))
}

/// The end of the key in a line of `authorized_keys`. Every key begins with the length of its type.
fn tail(line: &str) -> Option<String> {
    let key = line.split_whitespace().find(|word| word.starts_with("AAAA"))?;
    let tail = key.get(key.len().checked_sub(TAIL_CHARS)?..)?;
    is_tail(tail).then(|| tail.to_owned())
}

/// Each of `former` that is not `present`, once.
fn without(former: impl Iterator<Item = String>, present: &[String]) -> Vec<String> {
    let mut all = Vec::new();
    for one in former {
        if !present.contains(&one) && !all.contains(&one) {
            all.push(one);
        }
    }
    all.split_off(all.len().saturating_sub(ENTRIES_MAX))
}

impl Revoked {
    pub(super) fn check(&self) -> Result<(), SpecError> {
        if !self.keys.iter().all(|key| is_tail(key)) || self.keys.len().max(self.users.len()) > ENTRIES_MAX {
            return Err(invalid(
                "cloud_init.revoked",
                "is not a list that Unibody wrote; leave it out",
            ));
        }
        (self.users.iter().chain(&self.instance)).try_for_each(|name| check_name("cloud_init.revoked", name))
    }
}

impl CloudInit {
    fn tails(&self) -> Vec<String> {
        self.ssh_keys.iter().filter_map(|line| tail(line)).collect()
    }

    fn login(&self) -> String {
        self.user.as_deref().unwrap_or(USER).to_owned()
    }

    /// The instance id on the seed disk.
    pub(super) fn seed_instance(&self) -> &str {
        self.revoked.instance.as_deref().unwrap_or(&self.instance)
    }

    /// Records the keys and the user of `before` that these settings lack.
    pub(super) fn revoke_after(&mut self, before: &CloudInit) {
        let (had, given) = (before.revoked.clone(), std::mem::take(&mut self.revoked));
        let keys = [had.keys, given.keys, before.tails()].into_iter().flatten();
        let users = [had.users, given.users, vec![before.login()]]
            .into_iter()
            .flatten();
        let (keys, users) = (without(keys, &self.tails()), without(users, &[self.login()]));
        let instance = match keys != before.revoked.keys || users != before.revoked.users {
            true => Some(CloudInit::new_instance()),
            false => had.instance.filter(|_| self.instance == before.instance),
        };
        self.revoked = Revoked {
            keys,
            users,
            instance,
        };
    }

    /// A script that cloud-init runs early in each boot. It acts once, so that it does not undo later work inside the guest.
    pub(super) fn revoking_script(&self) -> Option<String> {
        let Revoked { keys, users, .. } = &self.revoked;
        if keys.is_empty() && users.is_empty() {
            return None;
        }
        let (instance, keys, users, own) = (
            self.seed_instance(),
            keys.join(" "),
            users.join(" "),
            self.tails().join(" "),
        );
        Some(format!(
            r#"#!/bin/sh
mark=/var/lib/cloud/data/unibody-revoked
work='{instance} {keys} {users}'
[ "$(cat $mark 2>/dev/null)" = "$work" ] && exit 0
failed=
while IFS=: read -r user _ _ _ _ home _; do
    keys='{keys}'
    case ' {users} ' in *" $user "*)
        keys="$keys {own}"
        passwd -l "$user" </dev/null ;;
    esac
    for file in "$home/.ssh/authorized_keys" "$home/.ssh/authorized_keys2"; do
        for key in $keys; do
            if [ -f "$file" ] && grep -qF "$key" "$file"; then
                sed -i "\\|$key|d" "$file" || failed=1
            fi
        done
    done
done </etc/passwd
[ -z "$failed" ] && echo "$work" >$mark
"#
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    fn key(owner: &str) -> String {
        format!(
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI+/{} {owner}",
            owner.repeat(14)
        )
    }

    fn after(before: &CloudInit, user: &str, owners: &[&str]) -> CloudInit {
        let mut after = CloudInit {
            instance: format!("{}-next", before.instance),
            user: Some(user.into()),
            ssh_keys: owners.iter().map(|owner| key(owner)).collect(),
            ..CloudInit::default()
        };
        after.follow(Some(before));
        after.check().unwrap();
        after
    }

    #[test]
    fn a_key_that_is_replaced_without_a_new_instance_id_gets_one() {
        let first = CloudInit {
            instance: "i".into(),
            ssh_keys: vec![key("ann")],
            user_data: Some("mkfs".into()),
            ..CloudInit::default()
        };
        let file = CloudInit {
            ssh_keys: vec![key("ben")],
            ..first.clone()
        };
        let (mut second, mut again) = (file.clone(), file);
        second.follow(Some(&first));
        again.follow(Some(&second));
        assert_ne!(second.seed_instance(), first.seed_instance());
        assert_eq!(again, second, "the same file changes nothing");
        assert!(!again.user_data_file(false).contains("mkfs"));

        let renamed = CloudInit {
            instance: "later".into(),
            ..first.clone()
        };
        second.revoked = Revoked::default();
        second.follow(Some(&renamed));
        assert_ne!(second.seed_instance(), first.seed_instance());
    }

    #[test]
    fn a_replaced_key_or_user_no_longer_opens_the_guest() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().to_str().unwrap();
        let file = |user: &str| format!("{root}/{user}/.ssh/authorized_keys");
        let mut accounts = String::new();
        for user in ["vm", "root"] {
            fs::create_dir_all(format!("{root}/{user}/.ssh")).unwrap();
            fs::write(
                file(user),
                ["ann", "ben", "own"].map(|owner| key(owner) + "\n").concat(),
            )
            .unwrap();
            accounts += &format!("{user}:x:1:1::{root}/{user}:/bin/sh\n");
        }
        fs::write(format!("{root}/passwd"), accounts).unwrap();
        // Returns the users whose passwords are locked.
        let boot = |settings: &CloudInit| {
            assert!(settings.user_data_file(false).contains("text/cloud-boothook"));
            let script = settings.revoking_script().unwrap().replace("passwd -l", "echo");
            let script = script.replace("/etc", root).replace("/var/lib/cloud/data", root);
            let output = Command::new("sh").args(["-c", &script]).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        let owners = |user| {
            let text = fs::read_to_string(file(user)).unwrap();
            Vec::from_iter(text.lines().filter_map(|line| line.split(' ').next_back())).join(" ")
        };
        let first = after(
            &CloudInit {
                instance: "i".into(),
                ..CloudInit::default()
            },
            "vm",
            &["ann", "ben"],
        );
        assert_eq!(first.revoking_script(), None);
        let second = after(&first, "vm", &["ben"]);
        assert_eq!(boot(&second), "");
        assert_eq!(["vm", "root"].map(owners), ["ben own"; 2]);
        let third = after(&second, "admin", &["ben"]);
        assert_eq!([boot(&third), boot(&third)], ["vm\n", ""]);
        assert_eq!(["vm", "root"].map(owners), ["own", "ben own"]);
        assert!(after(&third, "vm", &["ann", "ben"]).revoked.keys.is_empty());
    }
}
