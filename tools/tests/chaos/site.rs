//! The processes and files of a run, and the log of what was done to them.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use unibody_harness::{
    Owned, Place, Signal, core_flag, free_address, is_temporary, program, retry, stdout, words,
};

/// Refusals that the test's own failures cause for a while, beside late nodes and missing majorities.
const AFTER_FAILURES: &[&str] = &[
    "\"undecided\"",
    "no node answers at",
    "try again",
    "Try again",
    // Disks are being opened or closed.
    "is in service",
    "is not in service",
    "no other copy of",
    "best copy",
    "best remaining copy",
    // The node has not noticed yet that a guest has gone.
    "is in use",
    // The status does not show the effect of an earlier attempt yet.
    "there is no disk",
    "there is no volume",
];

/// The time for anything that has to happen. It is longer than the longest wait of a request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(180);

/// The answer to a command, or why it was refused.
pub(super) type Outcome<T = ()> = Result<T, String>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// `unibody serve`, and no cluster.
    pub(super) is_alone: bool,
    /// Two servers get a witness.
    pub(super) servers: usize,
    /// The classes of each server's first disks.
    pub(super) disks: &'static [&'static str],
}

impl Shape {
    /// A disk gets only as many replicas at a time as it has room for whole chunks. A cluster takes seconds for each round.
    pub(super) fn disk_mib(self) -> u64 {
        if self.is_alone { 128 } else { 256 }
    }

    /// The percentage above which a disk may take no more replicas.
    pub(super) fn tight(self) -> u64 {
        if self.is_alone { 50 } else { 69 }
    }

    /// The least number of failure domains.
    pub(super) fn domains(self) -> usize {
        if self.servers == 1 {
            self.disks.len()
        } else {
            self.servers
        }
    }
}

#[derive(Clone)]
pub(super) struct Disk {
    pub(super) path: String,
    /// What `--disk` and `disk add` take.
    pub(super) spec: String,
    pub(super) node: String,
}

pub(super) struct Node {
    pub(super) name: String,
    pub(super) is_witness: bool,
    process: Option<Owned>,
    is_frozen: bool,
}

pub(super) struct Site {
    pub(super) shape: Shape,
    pub(super) nodes: Vec<Node>,
    pub(super) disks: Vec<Disk>,
    pub(super) is_encrypted: bool,
    /// The nodes have a loopback device of their own.
    pub(super) has_own_network: bool,
    /// A node was killed at some time in this run.
    pub(super) has_crashed: bool,
    /// A disk has left for good at some time in this run.
    pub(super) has_lost_disk: bool,
    place: Place,
    names: Cell<usize>,
    begun: Instant,
    log: RefCell<String>,
}

/// Gives this thread and the processes that it starts a network with only a loopback device. Returns false without root.
pub(super) fn enter_own_network() -> bool {
    // SAFETY: this gives the thread its own network, and leaves its descriptors alone.
    let has_entered = unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNET) }.is_ok();
    if has_entered {
        stdout(Command::new("ip").args(words("link set lo up")));
    }
    has_entered
}

impl Site {
    pub(super) fn new(shape: Shape, is_encrypted: bool) -> Self {
        Site {
            shape,
            nodes: Vec::new(),
            disks: Vec::new(),
            is_encrypted,
            has_own_network: false,
            has_crashed: false,
            has_lost_disk: false,
            place: Place::new(),
            names: Cell::new(0),
            begun: Instant::now(),
            log: RefCell::default(),
        }
    }

    pub(super) fn note(&self, text: impl Display) {
        let line = format!("{:6.1} {text}\n", self.begun.elapsed().as_secs_f64());
        let line = line.replace(&self.path(""), "");
        if std::env::var_os("UNIBODY_TRACE").is_some() {
            eprint!("{line}");
        } else {
            *self.log.borrow_mut() += &line;
        }
    }

    /// Ends the nodes, and keeps their files. Returns the steps, the status and the ends of their logs.
    pub(super) fn abandon(self) -> String {
        // The steps and the files are needed most when the node hangs.
        let ask = |line| std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| self.run(line))).ok();
        let status = ask("status").map(|said| said.unwrap_or_else(|error| error));
        let json = status.as_ref().and_then(|_| ask("status --json")?.ok());
        let mut text = self.log.take() + &status.unwrap_or_default();
        fs::write(self.path("status.json"), json.unwrap_or_default()).unwrap();
        for Node { name, .. } in &self.nodes {
            let log = fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            text += &format!(
                "\n--- {name} said:\n{}",
                lines[lines.len().saturating_sub(20)..].join("\n")
            );
        }
        text = format!(
            "{}\nThe files stay in {}",
            text.replace(&self.path(""), ""),
            self.path("")
        );
        std::mem::forget(self.place);
        text
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.place.str(name)
    }

    /// A name that nothing has had before.
    pub(super) fn name(&self, prefix: &str) -> String {
        self.names.set(self.names.get() + 1);
        format!("{prefix}{}", self.names.get())
    }

    /// Runs a program of the machine on the files.
    pub(super) fn files(&self, line: &str) {
        self.note(format!("    $ {line}"));
        let words = words(line);
        stdout(
            Command::new(words[0])
                .args(&words[1..])
                .current_dir(self.path("")),
        );
    }

    fn command(&self, line: &str) -> Command {
        let mut command = program();
        command
            .args(words(line))
            .current_dir(self.path(""))
            .stdin(Stdio::null());
        command
            .env_remove("UNIBODY_API")
            .env_remove("UNIBODY_NODE")
            .env_remove("UNIBODY_TOKEN");
        command
    }

    /// The servers that run.
    pub(super) fn servers(&self) -> Vec<String> {
        let up = self
            .nodes
            .iter()
            .filter(|node| node.process.is_some() && !node.is_frozen && !node.is_witness);
        up.map(|node| node.name.clone()).collect()
    }

    /// Runs a command on the first of them, without a line in the log.
    pub(super) fn run(&self, line: &str) -> Outcome<String> {
        self.run_with(line, 0)
    }

    /// Unless it is refused, the command has to exit with `code`.
    fn run_with(&self, line: &str, code: i32) -> Outcome<String> {
        let home = self.path(self.servers().first().map_or("none", String::as_str));
        let mut command = self.command(line);
        match self.shape.is_alone {
            true => command.env("UNIBODY_CONTROL", format!("{home}/control.sock")),
            false => command.env("UNIBODY_NODE", home),
        };
        let files = ["stdout", "stderr"].map(|name| self.path(name));
        let [out, errors] = files.each_ref().map(|path| File::create(path).unwrap());
        command
            .env("RESTIC_PASSWORD", "a password")
            .stdout(out)
            .stderr(errors);
        let end = Owned::new(command.spawn().unwrap()).wait(TIMEOUT);
        let [out, errors] = files.map(|path| fs::read_to_string(path).unwrap());
        match end.and_then(|status| status.code()) {
            Some(found) if found == code => Ok(out),
            Some(2) => Err(words(if errors.is_empty() { &out } else { &errors }).join(" ")),
            // A check has found damage, or the command has crashed or hangs.
            _ => panic!("`{line}` has ended with {end:?}: {out}{errors}"),
        }
    }

    /// Runs a command that may be refused. After an error it may still have taken effect.
    pub(super) fn ask(&self, line: &str) -> Outcome<Value> {
        self.ask_with(line, 0)
    }

    /// The same for one that has to exit with `code`.
    pub(super) fn ask_with(&self, line: &str, code: i32) -> Outcome<Value> {
        self.note(format!("    {line}"));
        let out = self.run_with(&format!("{line} --json"), code);
        let out = out.inspect_err(|error| self.note(format!("      {error}")))?;
        Ok(serde_json::from_str(&out)
            .unwrap_or_else(|error| panic!("`{line}` has printed no JSON ({error}): {out}")))
    }

    /// Runs a command that has to work sooner or later. Returns whether it has.
    pub(super) fn attempt(&self, line: &str, awaited: &[&str]) -> bool {
        let Err(error) = self.ask(line) else {
            return true;
        };
        let output = fs::read_to_string(self.path("stdout")).unwrap();
        assert!(
            is_temporary(&output, &[AFTER_FAILURES, awaited].concat()),
            "`{line}` is refused: {error}"
        );
        false
    }

    /// Repeats such a command until it is accepted.
    pub(super) fn require(&self, line: &str) {
        retry(TIMEOUT, Duration::from_millis(500), || {
            self.attempt(line, &[]).then_some(()).ok_or(())
        })
        .unwrap_or_else(|()| panic!("`{line}` is still refused"));
    }

    /// Formats a disk for a node.
    pub(super) fn format(&mut self, node: &str, class: &str) -> Disk {
        let name = self.name("d");
        let path = self.path(&name);
        let encrypt = if self.is_encrypted { "--encrypt" } else { "" };
        self.ask(&format!(
            "disk format {path} --size {}M {encrypt}",
            self.shape.disk_mib()
        ))
        .unwrap();
        let mut spec = path.clone();
        if class != "ssd" {
            spec += &format!(",class={class}");
        }
        if self.shape.servers == 1 {
            spec += &format!(",domain={name}");
        }
        let disk = Disk {
            path,
            spec,
            node: node.into(),
        };
        self.disks.push(disk.clone());
        disk
    }

    pub(super) fn disks_of(&self, node: &str) -> Vec<Disk> {
        self.disks
            .iter()
            .filter(|disk| disk.node == node)
            .cloned()
            .collect()
    }

    /// The flags of a server, with those of its disks that exist.
    fn flags(&self, node: &str) -> String {
        let disks = self
            .disks_of(node)
            .into_iter()
            .filter(|disk| fs::exists(&disk.path).unwrap());
        let disks: String = disks.map(|disk| format!(" --disk {}", disk.spec)).collect();
        format!(
            "--faults --cache 4M {}{disks}",
            core_flag(self.nodes.len(), &[]).unwrap()
        )
    }

    /// Starts a new server with new disks.
    pub(super) fn add_server(&mut self) {
        let name = self.name("n");
        for class in self.shape.disks {
            self.format(&name, class);
        }
        self.join(&name);
    }

    /// Starts a new node. Without disks it is a witness.
    pub(super) fn join(&mut self, name: &str) {
        let is_witness = self.disks_of(name).is_empty();
        if !self.shape.is_alone {
            let how = self.servers().first().map_or("init", |other| {
                let token = self.run(&format!("node token --dir {other}"));
                fs::write(self.path("token"), token.unwrap()).unwrap();
                "join token"
            });
            let flags = if is_witness {
                "--witness".into()
            } else {
                self.flags(name)
            };
            let (dir, address) = (self.path(name), free_address());
            let line = format!(
                "node {how} --setup-only --dir {dir} --name {name} --listen {address} --out-after 600 {flags}"
            );
            // A disk that is an older copy fails the first run, which sets the node up all the same.
            if !self.attempt(&line, &["an older copy of itself"]) {
                self.require(&line);
            }
        }
        self.nodes.push(Node {
            name: name.into(),
            is_witness,
            process: None,
            is_frozen: false,
        });
        self.start(name);
    }

    fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.iter_mut().find(|node| node.name == name).unwrap()
    }

    /// The process of a node, if it runs.
    pub(super) fn pid(&self, name: &str) -> Option<u32> {
        let node = self
            .nodes
            .iter()
            .find(|node| node.name == name && !node.is_frozen)?;
        node.process.as_ref().map(Owned::pid)
    }

    /// Starts a node, and does not wait for it.
    pub(super) fn start(&mut self, name: &str) {
        self.start_with(name, &[]);
    }

    /// The same with more variables in its environment.
    pub(super) fn start_with(&mut self, name: &str, environment: &[(&str, String)]) {
        let line = match self.shape.is_alone {
            true => format!("serve --state {} {}", self.path(name), self.flags(name)),
            false => format!("node run --dir {}", self.path(name)),
        };
        self.note(format!("    {line}"));
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.path(&format!("{name}.log")));
        let server = Owned::server(
            self.command(&line)
                .envs(environment.iter().cloned())
                .stdout(Stdio::null())
                .stderr(log.unwrap()),
        );
        self.node(name).process = Some(server);
    }

    /// Sends a signal. After one that ends the node, it waits for that.
    pub(super) fn signal(&mut self, name: &str, signal: Signal) {
        self.check_processes();
        self.note(format!("    {signal:?} to {name}"));
        self.has_crashed |= signal == Signal::KILL;
        let node = self.node(name);
        node.process.as_ref().unwrap().signal(signal);
        node.is_frozen = signal == Signal::STOP;
        if [Signal::KILL, Signal::TERM].contains(&signal) {
            let end = node.process.take().unwrap().wait(TIMEOUT);
            assert!(
                end.is_some_and(|status| status.code() != Some(101)),
                "{name} has ended with {end:?}"
            );
        }
    }

    /// No node may end by itself.
    pub(super) fn check_processes(&mut self) {
        for Node { name, process, .. } in &mut self.nodes {
            assert!(
                process.as_mut().is_none_or(Owned::is_alive),
                "{name} has ended by itself"
            );
        }
    }
}
