//! The command line with a named token, whose imports, backups and drills run as tasks on nodes.

mod admin;
mod imports;
mod mocks;
mod trouble;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};

use serde_json::Value;
use unibody_client::Client;
use unibody_client::tasks::TaskSummary;
use unibody_harness::{Cluster, each, program, stdout, wait, words};

/// Somebody with a named token. Their files are in the directory of the cluster.
#[derive(Clone)]
struct User {
    address: String,
    token: String,
    dir: String,
}

impl User {
    fn new(cluster: &Cluster, role: &str) -> Self {
        let token = cluster
            .run(1, &["token", "create", role, "--role", role])
            .trim()
            .to_owned();
        User {
            address: cluster.address(1),
            token,
            dir: cluster.str(""),
        }
    }

    fn at(&self, address: &str) -> Self {
        User {
            address: address.to_owned(),
            ..self.clone()
        }
    }

    fn client(&self) -> Client {
        Client::new(&self.address, &self.token)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = program();
        command
            .args(words(line))
            .current_dir(&self.dir)
            .stdin(Stdio::null());
        command
            .env("UNIBODY_API", &self.address)
            .env("UNIBODY_TOKEN", &self.token);
        command
    }

    fn run(&self, line: &str) -> String {
        stdout(&mut self.command(line)).trim().to_owned()
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"))).unwrap()
    }

    #[track_caller]
    fn refuses(&self, line: &str, why: &str) {
        let output = self.command(line).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(2) && error.contains(why),
            "{line} does not say {why:?}: {error}"
        );
    }

    fn shell(&self, script: &str) {
        stdout(Command::new("sh").args(["-ec", script]).current_dir(&self.dir));
    }

    /// Defines a VM in `NAME.toml`, with the volume of its name and further lines.
    fn define(&self, name: &str, lines: &str) {
        let text = format!("name = '{name}'\nmemory = '64M'\n{lines}\n[[volumes]]\nname = '{name}'\n");
        std::fs::write(format!("{}/{name}.toml", self.dir), text).unwrap();
        self.run(&format!("vm define {name}.toml"));
    }

    /// Writes a raw disk of so many MiB, with other data in each.
    fn disk(&self, name: &str, mebibytes: u32) {
        let file = File::create(format!("{}/{name}", self.dir)).unwrap();
        for number in 1..=mebibytes {
            let data: Vec<_> = (0..3000)
                .flat_map(|at| (at * number + mebibytes).to_le_bytes())
                .collect();
            file.write_all_at(&data, (u64::from(number) << 20) - data.len() as u64)
                .unwrap();
        }
    }

    /// Checks that a volume has the bytes of a file.
    fn compare(&self, volume: &str, file: &str) {
        self.run(&format!("volume export {volume} exported.raw --force"));
        self.shell(&format!("cmp exported.raw {file}"));
    }

    fn volumes(&self) -> Vec<String> {
        each(&self.json("volume list"))
            .map(|volume| volume["name"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Waits until the newest task is about `subject`, and as `is` wants it.
    fn task(&self, subject: &str, is: impl Fn(&TaskSummary) -> bool) -> TaskSummary {
        let client = self.client();
        wait(&format!("the task for {subject} gets on"), || {
            client
                .tasks()
                .ok()?
                .pop()
                .filter(|task| task.subject == subject && is(task))
        })
    }
}
