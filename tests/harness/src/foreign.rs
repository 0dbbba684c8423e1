//! Talks to a VM of a [`Cluster`] that runs the Debian image [`Foreign`](crate::guest::debian::Kind::Foreign).

use std::fs::{self, File};
use std::io::Write;
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::process::Owned;
use crate::wait::retry;

/// Waits until a file has a text. Returns what comes before that.
#[track_caller]
fn read_until(file: &std::path::Path, text: &str) -> String {
    let found = retry(Duration::from_secs(400), Duration::from_millis(100), || {
        let all = String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).replace('\r', "");
        all.split_once(text)
            .map(|(before, _)| before.to_owned())
            .ok_or(all)
    });
    found.unwrap_or_else(|all| panic!("the guest has not said {text:?}: {all}"))
}

impl Cluster {
    /// Waits until the guest has booted on a node, after the last such call.
    pub fn wait_for_boot(&self, node: usize, name: &str) {
        let log = self.runtime(node).serial_log(name);
        read_until(&log, "foreign guest is ready");
        File::create(log).unwrap();
    }

    /// Has the guest run a line of its shell, which has to succeed. Returns its output.
    #[track_caller]
    pub fn in_guest(&self, name: &str, line: &str) -> String {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let (tag, screen) = (
            format!("q{}", COUNT.fetch_add(1, Ordering::Relaxed)),
            self.str("screen"),
        );
        let mut command = self.command(1, &["vm", "console", name]);
        let mut console = command
            .stdin(Stdio::piped())
            .stderr(Stdio::null())
            .stdout(File::create(&screen).unwrap())
            .spawn()
            .unwrap();
        writeln!(console.stdin.as_mut().unwrap(), "{tag} {line}").unwrap();
        let _console = Owned::new(console);
        let said = read_until(screen.as_ref(), &format!("{tag} end"));
        let Some((_, output)) = said.split_once(&format!("{tag} exit 0 ")) else {
            panic!("{line} has failed: {said}")
        };
        output.trim().to_owned()
    }
}
