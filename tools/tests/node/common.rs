//! A node with disks and a volume, and known contents for that.

pub(crate) use unibody_harness::{Node, Place, fails, output, program, runs, runs_in};

/// Fills the first 16 MiB of a volume.
pub(crate) fn fill(socket: &str, seed: &str) {
    stamps(socket, "--fill", seed);
}

/// Reads the first 16 MiB of a volume, and checks that they were filled with this seed.
pub(crate) fn verify(socket: &str, seed: &str) {
    stamps(socket, "--verify-only", seed);
}

fn stamps(socket: &str, mode: &str, seed: &str) {
    runs(&[
        "bench", socket, mode, "--seed", seed, "--bs", "64K", "--size", "16M",
    ]);
}

/// Disks, the state directory of a node, and the socket of its volume `v`.
pub(crate) struct Scene {
    pub(crate) place: Place,
    pub(crate) disks: [String; 3],
    pub(crate) state: String,
    pub(crate) socket: String,
}

impl Scene {
    pub(crate) fn new() -> Self {
        let place = Place::new();
        let disks = ["a.img", "b.img", "c.img"].map(|name| place.disk(name, "256M"));
        let [state, socket] = ["state", "v.sock"].map(|name| place.str(name));
        Scene {
            place,
            disks,
            state,
            socket,
        }
    }

    /// Starts the node with these disks and further flags.
    pub(crate) fn start_with(&self, disks: &[usize], more: &[&str]) -> Node {
        let mut flags = vec!["--state", &self.state];
        for &disk in disks {
            flags.extend(["--disk", &self.disks[disk]]);
        }
        flags.extend(more);
        Node::start(&flags)
    }

    /// Starts the node with some of the disks.
    pub(crate) fn start(&self, disks: &[usize]) -> Node {
        self.start_with(disks, &[])
    }

    /// Starts the node with these disks, and creates the volume with two copies.
    pub(crate) fn begin(&self, disks: &[usize]) -> Node {
        let node = self.start(disks);
        node.run(&["volume", "create", "v", "--size", "64M", "--socket", &self.socket]);
        node
    }

    pub(crate) fn fill(&self, seed: &str) {
        fill(&self.socket, seed);
    }

    pub(crate) fn verify(&self, seed: &str) {
        verify(&self.socket, seed);
    }
}
