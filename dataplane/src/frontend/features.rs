//! The features of virtio-blk that a device offers, and those that its front end has taken.

use vhost::vhost_user::message::VhostUserProtocolFeatures;

pub(super) const F_SEG_MAX: u64 = 1 << 2;
pub(super) const F_RO: u64 = 1 << 5;
pub(super) const F_BLK_SIZE: u64 = 1 << 6;
pub(super) const F_FLUSH: u64 = 1 << 9;
pub(super) const F_TOPOLOGY: u64 = 1 << 10;
pub(super) const F_CONFIG_WCE: u64 = 1 << 11;
pub(super) const F_MQ: u64 = 1 << 12;
pub(super) const F_DISCARD: u64 = 1 << 13;
pub(super) const F_WRITE_ZEROES: u64 = 1 << 14;
pub(super) const F_LOG_ALL: u64 = 1 << 26;
pub(super) const F_INDIRECT: u64 = 1 << 28;
pub(super) const F_EVENT_IDX: u64 = 1 << 29;
pub(super) const F_PROTOCOL: u64 = 1 << 30;
pub(super) const F_VERSION_1: u64 = 1 << 32;

const NAMES: [(u64, &str); 14] = [
    (F_SEG_MAX, "seg-max"),
    (F_RO, "ro"),
    (F_BLK_SIZE, "blk-size"),
    (F_FLUSH, "flush"),
    (F_TOPOLOGY, "topology"),
    (F_CONFIG_WCE, "config-wce"),
    (F_MQ, "mq"),
    (F_DISCARD, "discard"),
    (F_WRITE_ZEROES, "write-zeroes"),
    (F_LOG_ALL, "log-all"),
    (F_INDIRECT, "indirect-desc"),
    (F_EVENT_IDX, "event-idx"),
    (F_PROTOCOL, "protocol-features"),
    (F_VERSION_1, "version-1"),
];

/// The features that a front end has set, as bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Negotiated {
    /// Those of virtio, which both the VMM and the guest's driver have.
    pub virtio: u64,
    /// Those of the vhost-user protocol.
    pub protocol: u64,
}

impl Negotiated {
    /// The names of the features of virtio.
    pub fn virtio_names(self) -> Vec<String> {
        let taken = NAMES.iter().filter(|(bit, _)| self.virtio & bit != 0);
        taken.map(|(_, name)| (*name).to_owned()).collect()
    }

    /// The names of the features of the protocol.
    pub fn protocol_names(self) -> Vec<String> {
        let taken = VhostUserProtocolFeatures::from_bits_truncate(self.protocol);
        let word = |name: &str| name.to_lowercase().replace('_', "-");
        taken.iter_names().map(|(name, _)| word(name)).collect()
    }
}
