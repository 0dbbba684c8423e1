//! Builds the Debian package from a compiled program and the files in `tools/packaging/`, with the tools of dpkg-dev.

mod downloads;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
pub use downloads::Downloads;

/// Files of the source tree, with their directory in the package and their mode.
const FILES: &[(&str, &str, &str)] = &[
    ("tools/packaging/debian/conffiles", "DEBIAN", "644"),
    ("tools/packaging/debian/preinst", "DEBIAN", "755"),
    ("tools/packaging/debian/postinst", "DEBIAN", "755"),
    ("tools/packaging/debian/prerm", "DEBIAN", "755"),
    ("tools/packaging/debian/postrm", "DEBIAN", "755"),
    ("tools/packaging/systemd/environment", "etc/unibody", "644"),
    (
        "tools/packaging/systemd/unibody.service",
        "usr/lib/systemd/system",
        "644",
    ),
    (
        "tools/packaging/systemd/05-unibody.network",
        "usr/lib/systemd/network",
        "644",
    ),
    (
        "tools/packaging/systemd/05-unibody.link",
        "usr/lib/systemd/network",
        "644",
    ),
    (
        "tools/packaging/networkmanager/unibody.conf",
        "usr/lib/NetworkManager/conf.d",
        "644",
    ),
    (
        "tools/packaging/needrestart/unibody.conf",
        "etc/needrestart/conf.d",
        "644",
    ),
    (
        "tools/packaging/tmpfiles/unibody.conf",
        "usr/lib/tmpfiles.d",
        "644",
    ),
    (
        "tools/monitoring/prometheus-rules.yml",
        "usr/share/unibody",
        "644",
    ),
    (
        "tools/monitoring/grafana-dashboard.json",
        "usr/share/unibody",
        "644",
    ),
    ("CHANGELOG.md", "usr/share/doc/unibody", "644"),
];

/// What goes into a package.
pub struct Package<'a> {
    /// The root of the source tree.
    pub source: &'a Path,
    /// The program `unibody`, built for this machine.
    pub program: &'a Path,
    /// What is packed beside it.
    pub downloads: Downloads<'a>,
    /// The Debian revision, which follows the version.
    pub revision: u32,
    /// As for `dpkg-deb -Z`.
    pub compression: &'a str,
}

fn run(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("{command:?} can not be started: is dpkg-dev installed?"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

impl Package<'_> {
    /// Writes the package into the directory `out`. Returns its path.
    pub fn build(&self, out: &Path) -> Result<PathBuf> {
        let out = std::path::absolute(out)?;
        // The tools of dpkg-dev expect this layout.
        let (debian, root) = (out.join("debian"), out.join("debian/tmp"));
        if debian.exists() {
            fs::remove_dir_all(&debian)?;
        }
        let program = self.install(&root)?;
        let other_program = self.downloads.install(&root)?;
        let said = run(Command::new(&program).arg("--version"))?;
        let version = said
            .strip_prefix("unibody ")
            .and_then(|rest| rest.split_whitespace().next())
            .context("the program is not unibody")?;
        // In Debian a tilde sorts a pre-release before its release.
        let version = format!("{}-{}", version.replace('-', "~"), self.revision);
        fs::copy(
            self.source.join("tools/packaging/debian/control"),
            debian.join("control"),
        )?;
        // dpkg-gencontrol takes the version from here.
        fs::write(debian.join("changelog"), self.changelog(&version)?)?;
        let shipped = root.join("usr/share/doc/unibody/changelog.Debian");
        fs::copy(debian.join("changelog"), &shipped)?;
        run(Command::new("gzip").arg("-9n").arg(&shipped))?;
        run(Command::new("dpkg-shlibdeps")
            .arg(&program)
            .args(other_program)
            .current_dir(&out))?;
        run(Command::new("dpkg-gencontrol").current_dir(&out))?;
        // The modes must not depend on the umask.
        run(Command::new("chmod").args(["-R", "u=rwX,go=rX,g-s"]).arg(&root))?;
        let architecture = run(Command::new("dpkg").arg("--print-architecture"))?;
        let package = out.join(format!("unibody_{version}_{architecture}.deb"));
        let options = ["--root-owner-group", "-Z", self.compression, "--build"];
        run(Command::new("dpkg-deb").args(options).args([&root, &package]))?;
        fs::remove_dir_all(&debian)?;
        Ok(package)
    }

    /// The changelog that Debian's policy asks for. It has the date of the project's own.
    fn changelog(&self, version: &str) -> Result<String> {
        let control = fs::read_to_string(self.source.join("tools/packaging/debian/control"))?;
        let maintainer = control.lines().find_map(|line| line.strip_prefix("Maintainer: "));
        let maintainer = maintainer.context("the package has no maintainer")?;
        let date = run(Command::new("date")
            .arg("-uRr")
            .arg(self.source.join("CHANGELOG.md")))?;
        Ok(format!(
            "unibody ({version}) stable; urgency=medium\n\n  * See CHANGELOG.md in this directory.\n\n -- {maintainer}  {date}\n"
        ))
    }

    /// Puts all files of the package below `root`. Returns the path of the program there.
    fn install(&self, root: &Path) -> Result<PathBuf> {
        for (file, dir, mode) in FILES {
            let paths = [root.join(dir), self.source.join(file)];
            run(Command::new("install").args(["-D", "-m", mode, "-t"]).args(paths))?;
        }
        let (program, share) = (root.join("usr/bin/unibody"), root.join("usr/share"));
        fs::copy(self.source.join("LICENSE"), share.join("doc/unibody/copyright"))?;
        run(Command::new("cp")
            .arg("-r")
            .args([self.source.join("docs"), share.join("doc/unibody")]))?;
        run(Command::new("cp")
            .arg("-r")
            .args([self.source.join("tools/packaging/vmms"), share.join("unibody")]))?;
        fs::create_dir_all(root.join("etc/unibody/vmms"))?;
        run(Command::new("install")
            .args(["-D", "--strip"])
            .args([self.program, &program]))?;
        run(Command::new(&program).arg("manual").arg(&share))?;
        run(Command::new("gzip").arg("-9nr").arg(share.join("man")))?;
        Ok(program)
    }
}

#[cfg(test)]
mod tests;
