//! What `doctor` learns from this machine's QEMU, and advice for the failed starts that it would have foreseen.

use super::{BINARY, models};
use crate::{Profile, VmSpec, VmmError, VmmKind, jail, tpm};

/// What QEMU says if the processor lacks a feature of the VM's model, and if it does not know the model.
const WRONG_MODEL: [&str; 2] = ["doesn't support requested features", "unable to find CPU model"];

fn program() -> Option<std::path::PathBuf> {
    BINARY.of(&Profile::BuiltIn(VmmKind::Qemu)).ok()
}

/// Why guests get memory that cannot have huge pages, whatever the kernel allows, and what to do.
pub fn misaligned_memory() -> Option<String> {
    let script = program().filter(|program| jail::is_script(program))?;
    Some(format!(
        "guests under QEMU get no huge pages, because {} is a script, which may not pass their memory on: name QEMU's own program",
        script.display()
    ))
}

/// The named models of processors that guests can have here. `None` if no VMM has models.
pub fn cpu_models() -> Option<Result<Vec<String>, VmmError>> {
    let program = program()?;
    let models = models::usable(&program, crate::auto_accelerator().0);
    Some(models.map_err(VmmError::io("asking for the models of processors", program)))
}

/// Adds what to do to the error of a QEMU that has ended during its start.
pub(super) fn advise(mut error: VmmError, spec: &VmSpec) -> VmmError {
    if let VmmError::StartFailed { tail, .. } = &mut error {
        let model = WRONG_MODEL.iter().any(|words| tail.contains(words)).then(|| {
            "set `cpu` to a model with its version, such as Skylake-Server-v4: `unibody doctor` lists those of a node".to_owned()
        });
        for advice in model
            .into_iter()
            .chain(spec.boot.tpm.as_ref().and_then(|_| tpm::obstacle()))
        {
            *tail = format!("{tail}\n{advice}");
        }
    }
    error
}
