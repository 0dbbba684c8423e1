//! `unibody manual`: writes man pages and shell completions, from the definition of the command line.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap_complete::Shell;
use serde_json::json;

use crate::output::Out;

/// Where each shell looks for completions, below a `share` directory.
const COMPLETIONS: [(Shell, &str, &str); 3] = [
    (Shell::Bash, "bash-completion/completions", "unibody"),
    (Shell::Zsh, "zsh/vendor-completions", "_unibody"),
    (Shell::Fish, "fish/vendor_completions.d", "unibody.fish"),
];

#[derive(clap::Args)]
pub(crate) struct ManualArgs {
    /// The directory to write below, for example /usr/local/share.
    #[arg(value_parser = crate::flags::text_path())]
    dir: PathBuf,
}

pub(crate) fn run(args: &ManualArgs, program: &clap::Command, out: Out) -> Result<()> {
    let directory = |name: &str| {
        let path = args.dir.join(name);
        std::fs::create_dir_all(&path).map(|()| path)
    };
    let write = || {
        for (shell, dir, file) in COMPLETIONS {
            let mut text = Vec::new();
            clap_complete::generate(shell, &mut program.clone(), "unibody", &mut text);
            std::fs::write(directory(dir)?.join(file), text)?;
        }
        for (_, text) in unibody_web::FILES
            .iter()
            .filter(|(name, _)| *name == "licences.txt")
        {
            std::fs::write(directory("doc/unibody")?.join("web-console-licences.txt"), text)?;
        }
        clap_mangen::generate_to(program.clone(), directory("man/man1")?)
    };
    write().with_context(|| format!("the manual can not be written to {}", args.dir.display()))?;
    out.done("", &json!({ "dir": args.dir }))
}
