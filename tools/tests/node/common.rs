//! A node with disks and a volume, and known contents for that.

use unibody_harness::stamps;
pub(crate) use unibody_harness::{Node, Place, bench, fails, output, program, runs, runs_in};

/// Fills the first 16 MiB of a volume.
pub(crate) fn fill(socket: &str, seed: &str) {
    stamps(socket, "--fill", seed, "16M");
}

/// Reads the first 16 MiB of a volume, and checks that they were filled with this seed.
pub(crate) fn verify(socket: &str, seed: &str) {
    stamps(socket, "--verify-only", seed, "16M");
}

/// Starts a node with these disks and further flags. Its state is in `place`.
pub(crate) fn serve(place: &Place, disks: &[&str], more: &[&str]) -> Node {
    start(["--state", &place.str("state")], disks, more)
}

/// Starts a node that keeps no state. Its control socket is `control.sock` in `place`.
pub(crate) fn serve_stateless(place: &Place, disks: &[&str], more: &[&str]) -> Node {
    start(["--control", &place.str("control.sock")], disks, more)
}

fn start(home: [&str; 2], disks: &[&str], more: &[&str]) -> Node {
    let disks: Vec<_> = disks.iter().flat_map(|disk| ["--disk", disk]).collect();
    Node::start(&[&home[..], &disks, more].concat())
}

/// Creates a volume with one copy, and serves it.
pub(crate) fn create_unmirrored(node: &Node, name: &str, size: &str, socket: &str) {
    let create = ["volume", "create", name, "--size", size, "--copies", "1"];
    node.run(&[&create[..], &["--socket", socket]].concat());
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
        let disks: Vec<_> = disks.iter().map(|&disk| self.disks[disk].as_str()).collect();
        serve(&self.place, &disks, more)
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
