//! VMs of a [`Cluster`], with our own guest.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;

use unibody_vmm_adapter::{Process, find, guest};

use crate::cluster::{Cluster, Plan};
use crate::wait::wait;

impl Cluster {
    /// Starts nodes on loopback that each have a disk, offer `memory` to VMs, and accept faults.
    pub fn start(nodes: usize, memory: &str) -> Self {
        Self::start_with(nodes, memory, &[])
    }

    /// [`Cluster::start`] with more flags for each node.
    pub fn start_with(nodes: usize, memory: &str, flags: &[&str]) -> Self {
        let plan = Plan::with(&[&["--memory", memory, "--faults"], flags].concat());
        std::fs::write(plan.place.path("guest"), guest::KERNEL).unwrap();
        plan.start(nodes, nodes)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.str(name).into()
    }

    /// Starts a VM on a node. A slow node may not say in time whether it can run the VM, and is then asked again.
    ///
    /// # Errors
    /// The VM does not start. The message says why.
    pub fn start_vm(&self, node: usize, name: &str) -> Result<(), String> {
        let mut start = self.command(node, &["vm", "start", name, "--on", &format!("n{node}")]);
        crate::refusal::when_accepted(&mut start, &[]).map(drop)
    }

    /// Opens a VM's console through a node, waits for a text, and exits with Ctrl-].
    pub fn console_shows(&self, node: usize, name: &str, text: &str) {
        self.console_dialog(node, name, &[(text, "")]);
    }

    /// Waits for each text on a VM's console, and types the answer to it.
    pub fn console_dialog(&self, node: usize, name: &str, dialog: &[(&str, &str)]) {
        let mut command = self.command(node, &["vm", "console", name]);
        let screen = self.path("screen");
        command
            .stdin(Stdio::piped())
            .stdout(File::create(&screen).unwrap());
        let mut child = command.spawn().unwrap();
        let mut keys = child.stdin.take().unwrap();
        for (text, answer) in dialog {
            wait(&format!("the console shows {text}"), || {
                let shown = std::fs::read(&screen).unwrap();
                String::from_utf8_lossy(&shown).contains(text).then_some(())
            });
            keys.write_all(answer.as_bytes()).unwrap();
        }
        keys.write_all(b"\x1d").unwrap();
        assert!(child.wait().unwrap().success());
    }

    /// Creates a volume for a VM.
    pub fn create_volume(&self, name: &str) {
        self.run(1, &["volume", "create", name, "--size", "128M"]);
    }

    /// Writes the definition of a VM that uses the volume of its name. Returns the path.
    pub fn definition(&self, name: &str, memory: &str) -> String {
        let path = self.path(&format!("{name}.toml"));
        let text = format!(
            "name = '{name}'\nmemory = '{memory}'\nserial_log = '{}'\n[boot]\nkernel = '{}'\ncmdline = 'live {name}'\n\
             [[volumes]]\nname = '{name}'\n",
            self.str(&format!("{name}.serial")),
            self.str("guest"),
        );
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Waits for the next result of a VM's guest: `wrote`, `verified` or `stopped`.
    pub fn guest_says(&self, name: &str) -> String {
        let serial = self.path(&format!("{name}.serial"));
        let said = wait("the guest says something", || guest::verdict(&serial)).unwrap();
        // The file is not removed, since the VMM has it open.
        File::options()
            .write(true)
            .open(serial)
            .unwrap()
            .set_len(0)
            .unwrap();
        said.split(' ').next().unwrap().to_owned()
    }

    /// The result of a restarted guest. The log may still end with the last line of the former one.
    pub fn next_guest_says(&self, name: &str) -> String {
        match self.guest_says(name).as_str() {
            "stopped" => self.guest_says(name),
            said => said.to_owned(),
        }
    }

    /// Whether the guest has reported no result since the last `guest_says`.
    pub fn guest_is_silent(&self, name: &str) -> bool {
        guest::verdict(&self.path(&format!("{name}.serial"))).is_none()
    }

    /// The process of a VM on a node, if it runs.
    pub fn vmm(&self, node: usize, name: &str) -> Option<Process> {
        self.runtime(node)
            .running(name)
            .unwrap()
            .map(|state| state.process)
    }

    /// Kills the process of a VM. Returns whether there was one.
    pub fn kill_vmm(&self, node: usize, name: &str) -> bool {
        let vmm = find(&self.runtime(node), name).unwrap();
        vmm.map(|vmm| vmm.kill(name).unwrap()).is_some()
    }
}
