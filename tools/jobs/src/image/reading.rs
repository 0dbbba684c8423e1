//! What a command knows about an image, and how much of it may be read.

use unibody_state::shell_word;

use super::format::Format;

/// How much of an image is read to check it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Depth {
    /// All that its import needs.
    #[default]
    Whole,
    /// Headers and tables. Nothing is unpacked, and no checksum is compared.
    Tables,
    /// The same without `qemu-img`, which only the node of a task has.
    Headers,
}

/// The error where the checks of an image end early because of their [`Depth`]. They have found nothing.
#[derive(Debug)]
pub(crate) struct Unread;

impl std::fmt::Display for Unread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("only the import reads the rest")
    }
}

/// How an image is opened.
#[derive(Clone, Copy, Default)]
pub(crate) struct Reading<'a> {
    /// The format, whatever its name says.
    pub(crate) asked: Option<Format>,
    /// The format if its name says none.
    pub(crate) described: Option<Format>,
    /// Its key in the description of a VM. The import of that has `--map-disk`, and no `--format`.
    pub(crate) key: Option<&'a str>,
    pub(crate) depth: Depth,
    /// It is raw because it is for a CD-ROM, and not because the user says so.
    pub(crate) is_cdrom: bool,
}

impl Reading<'_> {
    pub(crate) fn with(asked: Option<Format>) -> Self {
        Reading {
            asked,
            ..Reading::default()
        }
    }

    /// What to do to have a file read in a format.
    pub(super) fn advise(self, format: Format) -> String {
        match (self.key, format.word()) {
            (None, word) => format!("say --format {word}"),
            (Some(key), word) => format!(
                "rename it or link to it so that the name ends in .{word}, and give that with --map-disk {}=PATH",
                shell_word(key)
            ),
        }
    }

    /// What to do with a raw disk that begins like something else.
    pub(super) fn advise_raw(self) -> String {
        match self.key {
            None => "say --format raw if it is a raw disk image".into(),
            Some(key) => format!(
                "if it is a raw disk image, run `qemu-img convert -f raw -O qcow2` on it, and give --map-disk {}=NEW.qcow2",
                shell_word(key)
            ),
        }
    }
}
