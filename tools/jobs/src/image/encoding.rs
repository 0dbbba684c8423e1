//! Decodes the texts of other hypervisors: descriptions, descriptors of disks and manifests.

use encoding_rs::{Encoding, UTF_8};

/// The encoding that an XML declaration names, or a line such as `.encoding = "GBK"`.
fn declared(bytes: &[u8]) -> Option<&'static Encoding> {
    let text = String::from_utf8_lossy(bytes);
    let value = match text.trim_start().strip_prefix("<?xml") {
        Some(rest) => rest.split('>').next()?.split_once("encoding")?.1,
        None => text.split(['\n', '\r']).find_map(|line| {
            let (key, value) = line.split_once('=')?;
            let key = key.trim().trim_start_matches('.');
            key.eq_ignore_ascii_case("encoding").then_some(value)
        })?,
    };
    let mut words = value.split(['=', '"', '\'', ' ', '\t']);
    let label = words.find(|word| !word.is_empty())?;
    // VMware calls the Korean code page `windows-949-2000`.
    Encoding::for_label(label.trim_end_matches("-2000").as_bytes()).filter(|it| it.is_ascii_compatible())
}

/// A text in the encoding that it declares, or else in UTF-8, and whether some bytes were not valid in that. A byte order mark wins.
pub(crate) fn decode(bytes: &[u8]) -> (String, bool) {
    let (text, _, has_errors) = declared(bytes).unwrap_or(UTF_8).decode(bytes);
    (text.into_owned(), has_errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_read_as_it_declares() {
        for (label, encoding, name) in [
            ("GBK", encoding_rs::GBK, "Ubuntu 64 位"),
            ("GBK", encoding_rs::GBK, "仓库"),
            ("windows-949-2000", encoding_rs::EUC_KR, "치"),
            ("windows-1251", encoding_rs::WINDOWS_1251, "Склад"),
            ("windows-1252", encoding_rs::WINDOWS_1252, "Büro"),
        ] {
            for start in [
                format!(
                    "#!/usr/bin/vmware\n# {}\n.encoding = \"{label}\"",
                    "x".repeat(300)
                ),
                format!("# Disk DescriptorFile\r\nversion=1\r\nencoding=\"{label}\""),
                format!("<?xml version='1.0' encoding = '{label}'?>"),
            ] {
                let text = format!("{start}\n{name}");
                assert_eq!(decode(&encoding.encode(&text).0), (text.clone(), false));
            }
        }
        assert_eq!(decode(b"B\xfcro"), ("B\u{fffd}ro".into(), true));
        assert_eq!(decode(b"encoding=utf-16 ").0, "encoding=utf-16 ");
    }
}
