//! The memory of a guest: a memfd that QEMU shares with the data plane.
//!
//! Huge pages need a mapping that begins at a multiple of their size, and QEMU aligns a memfd of its own only to 4 KiB. So the node
//! creates the file, and QEMU opens the inherited descriptor by its path, as a file that it can align. The file is sealed as QEMU's own is:
//! a VMM that shrinks it would take pages from under the data plane.

use std::fs::File;
use std::io;
use std::os::fd::RawFd;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::process::{Resource, getrlimit};

/// How the value of `-object` begins for a file of the node.
const ALIGNED: &str = "memory-backend-file,id=mem0,";

/// The file for a guest with so many bytes.
pub(crate) fn create(bytes: u64) -> io::Result<File> {
    // The kernel would kill this process.
    if getrlimit(Resource::Fsize)
        .current
        .is_some_and(|limit| limit < bytes)
    {
        return Err(io::Error::other(
            "it exceeds the limit on files: raise `ulimit -f`",
        ));
    }
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let file = File::from(memfd_create("memory-backend-file", flags)?);
    file.set_len(bytes)?;
    fcntl_add_seals(&file, SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL)?;
    Ok(file)
}

/// The value of `-object`. Without a `file` QEMU creates one, which gets no huge pages.
pub(crate) fn object(bytes: u64, file: Option<RawFd>) -> String {
    match file {
        Some(fd) => format!("{ALIGNED}size={bytes},share=on,mem-path=/proc/self/fd/{fd},align=2M"),
        None => format!("memory-backend-memfd,id=mem0,size={bytes},share=on"),
    }
}

/// Whether a QEMU with this command line has a file of the node.
pub(crate) fn is_aligned(command_line: &[String]) -> bool {
    command_line.iter().any(|word| word.starts_with(ALIGNED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vmm_can_free_pages_of_the_file_but_not_resize_it() {
        use rustix::fs::{FallocateFlags, fallocate};
        let file = create(4 << 20).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 4 << 20);
        assert!(file.set_len(2 << 20).is_err() && file.set_len(8 << 20).is_err());
        assert!(fcntl_add_seals(&file, SealFlags::FUTURE_WRITE).is_err());
        fallocate(
            &file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            0,
            2 << 20,
        )
        .unwrap();
    }
}
