//! The files of the web console. `build.rs` makes them from `src/`.

/// The name and the content of each file. There are none if the build could not get the page's libraries.
pub static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
