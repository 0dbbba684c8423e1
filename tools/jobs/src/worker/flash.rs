//! Serves the file with a VM's UEFI variables to QEMU, and has the node save it before the firmware sees a change complete.
//!
//! Firmware programs its flash byte by byte, so a save for each write would take minutes. But it survives a power loss: it fills
//! erased bytes with a record, which counts only once it has cleared a bit of the record's state. It deletes a record in the same
//! way. So only a write that changes a programmed byte can complete a change.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::nbd;

/// The value of an erased byte.
const ERASED: u8 = 0xff;
/// The worker ends after this time without a request. QEMU connects again for its next write, which most guests never make.
const IDLE: Duration = Duration::from_secs(5);

struct Flash<'a, S> {
    file: &'a File,
    size: u64,
    /// An earlier worker may have made the first write already, and have ended before the save.
    is_first: bool,
    save: S,
}

impl<S: FnMut() -> io::Result<()>> Flash<'_, S> {
    fn write(&mut self, at: u64, new: &[u8]) -> io::Result<()> {
        let mut old = vec![0; new.len()];
        self.file.read_exact_at(&mut old, at)?;
        self.file.write_all_at(new, at)?;
        // QEMU writes all of it after a live migration, whose source has saved it.
        if new.len() as u64 == self.size {
            return Ok(());
        }
        let may_complete = old.iter().zip(new).any(|(old, new)| old != new && *old != ERASED);
        if std::mem::take(&mut self.is_first) || may_complete {
            (self.save)()?;
        }
        Ok(())
    }
}

/// Serves one connection. The `node` gets a byte for each save, and returns one when that is done.
pub(super) fn serve(file: &File, size: u64, client: &UnixStream, mut node: &UnixStream) -> io::Result<()> {
    let mut flash = Flash {
        file,
        size,
        is_first: true,
        save: || node.write_all(&[0]).and_then(|()| node.read_exact(&mut [0])),
    };
    let read = |at, to: &mut [u8]| file.read_exact_at(to, at).is_ok();
    nbd::serve_flash(client, size, IDLE, read, |at, new| flash.write(at, new))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn only_the_first_write_and_changes_of_programmed_bytes_wait_for_a_save() {
        let (file, saves) = (tempfile::tempfile().unwrap(), Cell::new(0));
        file.write_all_at(&[ERASED; 8], 0).unwrap();
        let mut flash = Flash {
            file: &file,
            size: 8,
            is_first: true,
            save: || {
                saves.update(|saves| saves + 1);
                Ok(())
            },
        };
        let steps: [(&[u8], _); 6] = [
            (&[0xaa, ERASED, ERASED], true),
            (&[0xaa, 0x7f, ERASED], false),
            (&[0xaa, 0x7f, 1], false),
            (&[0xaa, 0x3f, 1], true),
            (&[ERASED; 3], true),
            (&[0; 8], false),
        ];
        for (bytes, is_saved) in steps {
            flash.write(0, bytes).unwrap();
            assert_eq!(saves.take() == 1, is_saved, "{bytes:x?}");
        }
    }
}
