//! Claims the files and devices beneath bdevs. SPDK locks none of them, and a second user would destroy the disk.

use std::path::PathBuf;

use serde_json::Value;
use unibody_dataplane::disk::file::{DiskFile, OpenError};

/// The text without the comments that SPDK allows.
fn without_comments(mut rest: &[u8]) -> Vec<u8> {
    let (mut json, mut in_string) = (Vec::new(), false);
    while !rest.is_empty() {
        let length_with = |end: &[u8]| {
            let at = rest[2..].windows(end.len()).position(|window| window == end);
            at.map_or(rest.len(), |at| 2 + at + end.len())
        };
        let (length, is_comment) = match rest {
            [b'\\', _, ..] if in_string => (2, false),
            [b'/', b'/', ..] if !in_string => (length_with(b"\n"), true),
            [b'/', b'*', ..] if !in_string => (length_with(b"*/"), true),
            _ => (1, false),
        };
        in_string ^= rest[0] == b'"';
        json.extend(if is_comment { b" " } else { &rest[..length] });
        rest = &rest[length..];
    }
    json
}

/// The `filename` of each bdev, as aio, uring and xnvme have one.
fn file_names(config: &[u8]) -> serde_json::Result<Vec<PathBuf>> {
    let text = config.strip_prefix(b"\xef\xbb\xbf").unwrap_or(config);
    let config: Value = serde_json::from_slice(&without_comments(text))?;
    let subsystems = config["subsystems"].as_array().into_iter().flatten();
    let bdevs = subsystems.filter(|subsystem| subsystem["subsystem"] == "bdev");
    let calls = bdevs.flat_map(|subsystem| subsystem["config"].as_array().into_iter().flatten());
    let names = calls.filter_map(|call| call["params"]["filename"].as_str());
    Ok(names.map(PathBuf::from).collect())
}

/// Claims each file and block device of a configuration, as a disk of that path does. The claims end with the result.
///
/// # Errors
/// If one of them is in use, or the configuration is not JSON.
pub fn claim(config: &[u8]) -> Result<Vec<DiskFile>, String> {
    let names =
        file_names(config).map_err(|error| format!("SPDK's configuration is not valid JSON: {error}"))?;
    let claim = |path: &PathBuf| match DiskFile::open(path) {
        Ok(file) => Some(Ok(file)),
        Err(OpenError::InUse(_)) => Some(Err(format!(
            "{} is already in use, as a disk, a file system or another bdev: end that use, or take it out of SPDK's configuration",
            path.display()
        ))),
        // SPDK reports what is missing, and xnvme also takes names that are no files.
        Err(_) => None,
    };
    names.iter().filter_map(claim).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::json;

    use super::*;

    fn config(module: &str, files: &[&Path]) -> Vec<u8> {
        let call =
            |file| json!({ "method": format!("bdev_{module}_create"), "params": { "filename": file } });
        let calls = Vec::from_iter(files.iter().map(call));
        let config = json!({ "subsystems": [{ "subsystem": "bdev", "config": calls }] });
        config.to_string().into()
    }

    #[test]
    fn the_file_of_a_bdev_has_one_user() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link, missing] = ["disk", "link", "missing"].map(|name| dir.path().join(name));
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let disk = DiskFile::create(&file, 1 << 20).unwrap();
        assert!(
            claim(&config("aio", &[&file]))
                .unwrap_err()
                .contains("already in use")
        );
        drop(disk);
        assert!(claim(&config("aio", &[&file, &link])).is_err());
        let claims = claim(&config("uring", &[&missing, &file])).unwrap();
        assert!(matches!(DiskFile::open(&file), Err(OpenError::InUse(_))));
        assert!(claim(&config("xnvme", &[&link])).is_err());
        drop(claims);
        DiskFile::open(&file).unwrap();
    }

    #[test]
    fn comments_hide_no_file_and_name_none() {
        let text = r#"{ "subsystems": [{ "subsystem": "bdev", "config": [ // "a quote
            /* { "params": { "filename": "old" } }, **/
            { "params": { "filename": "/a//b/*\"" } }, { "params": { "filename": "c\\" } } /**/
        ] }] } // the end"#;
        let names = file_names(format!("\u{feff}{text}").as_bytes()).unwrap();
        assert_eq!(names, [Path::new("/a//b/*\""), Path::new("c\\")]);
        assert!(claim(b"{ /* ").unwrap_err().contains("JSON"));
    }
}
