//! The names of VMMs, the two that are built in, and the table of their features.

use std::borrow::Cow;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Feature;

/// The VMMs that have an adapter of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VmmKind {
    /// Cloud Hypervisor.
    CloudHypervisor,
    /// QEMU.
    Qemu,
}

impl VmmKind {
    /// All of them, the preferred one first.
    pub const ALL: [VmmKind; 2] = [VmmKind::CloudHypervisor, VmmKind::Qemu];

    /// Its name.
    pub const fn name(self) -> VmmName {
        VmmName(Cow::Borrowed(self.as_str()))
    }

    /// The same as text.
    pub const fn as_str(self) -> &'static str {
        match self {
            VmmKind::CloudHypervisor => "cloud-hypervisor",
            VmmKind::Qemu => "qemu",
        }
    }

    /// What it has.
    pub fn features(self) -> &'static [Feature] {
        match self {
            VmmKind::CloudHypervisor => &[
                Feature::Firmware,
                Feature::Balloon,
                Feature::Shutdown,
                Feature::Reconnect,
                Feature::HotPlug,
                Feature::Pause,
                Feature::Move,
            ],
            VmmKind::Qemu => &Feature::ALL,
        }
    }

    /// The first one that has a feature.
    pub fn with(feature: Feature) -> VmmKind {
        let has = |kind: &VmmKind| kind.features().contains(&feature);
        VmmKind::ALL.into_iter().find(has).expect("QEMU has all features")
    }
}

impl fmt::Display for VmmKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name().fmt(f)
    }
}

/// The name of a VMM: `cloud-hypervisor`, `qemu`, or one that the nodes define in `/etc/unibody/vmms`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(try_from = "String")]
#[schema(value_type = String)]
pub struct VmmName(Cow<'static, str>);

impl VmmName {
    /// The VMM of this name that needs no file, if there is one.
    pub fn built_in(&self) -> Option<VmmKind> {
        VmmKind::ALL.into_iter().find(|kind| kind.name() == *self)
    }

    /// Whether the VMM lacks a feature on every node. What a defined VMM has is known only on a node.
    pub fn is_known_to_lack(&self, feature: Feature) -> bool {
        self.built_in()
            .is_some_and(|kind| !kind.features().contains(&feature))
    }
}

impl fmt::Display for VmmName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for VmmName {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        match crate::spec::check_name("vmm", &text) {
            Ok(()) => Ok(VmmName(text.into())),
            Err(_) => Err(format!(
                "{text:?} is not the name of a VMM; `unibody vm vmms` lists them"
            )),
        }
    }
}

impl FromStr for VmmName {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        text.to_owned().try_into()
    }
}

/// Firmware images by VMM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Firmware {
    /// For Cloud Hypervisor.
    #[serde(default, rename = "cloud-hypervisor", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub cloud_hypervisor: Option<PathBuf>,
    /// For QEMU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub qemu: Option<PathBuf>,
}

impl Firmware {
    /// The images that are given.
    pub fn images(&self) -> impl Iterator<Item = (VmmKind, &PathBuf)> {
        let Firmware {
            cloud_hypervisor,
            qemu,
        } = self;
        let all = VmmKind::ALL.into_iter().zip([cloud_hypervisor, qemu]);
        all.filter_map(|(kind, path)| Some((kind, path.as_ref()?)))
    }

    pub(crate) fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.cloud_hypervisor.iter_mut().chain(&mut self.qemu)
    }
}
