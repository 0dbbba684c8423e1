//! Reads and writes texts for people: text files in the encodings of common editors, JSON input, and errors with their
//! causes.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Longest file that is read as a text, bytes.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads the bytes of a text. It stops early at what is far too long for one, such as a disk image or `/dev/zero`.
///
/// # Errors
/// When the input cannot be read, or is too long.
pub fn read_bytes(input: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match input.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 {
        ..=FILE_BYTES_MAX => Ok(bytes),
        _ => Err(io::Error::other(format!(
            "it has more than {} MiB: check that it is the right file",
            FILE_BYTES_MAX >> 20
        ))),
    }
}

/// Reads a text file that a person has written.
///
/// # Errors
/// When the file cannot be read, or is not text. The error says what to do.
pub fn read(path: &Path) -> io::Result<String> {
    decode(read_bytes(std::fs::File::open(path)?)?).map_err(io::Error::other)
}

/// Decodes UTF-8, with or without a byte order mark, and UTF-16 with one, which Windows calls "Unicode".
///
/// # Errors
/// When the text has another encoding. The error names the line, and says what to do.
pub fn decode(bytes: Vec<u8>) -> Result<String, String> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(&bytes);
    let is_wrong = |c: char| c == '\0' || has_errors && c == char::REPLACEMENT_CHARACTER;
    match text.lines().position(|line| line.contains(is_wrong)) {
        Some(line) => Err(format!(
            "line {} has a character that is not UTF-8 text: save it as UTF-8",
            line + 1
        )),
        None => Ok(text.into_owned()),
    }
}

/// Seconds since 1970 as a time. Numbers beyond the year 9999 give 1970.
pub fn timestamp(seconds: u64) -> jiff::Timestamp {
    jiff::Timestamp::from_second(seconds.try_into().unwrap_or_default()).unwrap_or_default()
}

/// Seconds since 1970 in this machine's time zone, in a format of `strftime`.
pub fn local_time(seconds: u64, format: &str) -> String {
    let time = timestamp(seconds).to_zoned_datetime(jiff::tz::TimeZone::system());
    time.strftime(format).to_string()
}

/// [`read`], with the path in the error.
pub fn read_file(path: &Path) -> anyhow::Result<String> {
    read(path).with_context(|| format!("{} can not be read", path.display()))
}

/// Formats a size: `64 KiB`, `10 GiB`.
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 || value.fract() < 0.05 {
        format!("{value:.0} {}", UNITS[unit])
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

/// Formats an estimate of a time: `50 s`, `30 min`, `2.5 h`, `9 days`.
pub fn rough_time(seconds: u64) -> String {
    let tenths = |unit: f64| (seconds as f64 / unit * 10.0).round() / 10.0;
    match seconds {
        ..100 => format!("{seconds} s"),
        100..5_400 => format!("{} min", (seconds + 30) / 60),
        5_400..172_800 => format!("{} h", tenths(3_600.0)),
        _ => format!("{} days", tenths(86_400.0)),
    }
}

/// The error for a path that is not UTF-8.
pub fn not_text(path: &Path) -> String {
    format!(
        "{} is not UTF-8: rename the file or directory, or use another path",
        path.display()
    )
}

/// An absolute path, which is right for a node in any directory.
pub fn whole_path(path: &Path) -> anyhow::Result<PathBuf> {
    let whole = std::path::absolute(path)
        .with_context(|| format!("the absolute path of {} can not be found", path.display()))?;
    match whole.to_str() {
        Some(_) => Ok(whole),
        None => bail!(not_text(&whole)),
    }
}

/// Reads JSON, and refuses arrays in place of objects. See [`check_objects`].
///
/// # Errors
/// When the text is not JSON, or does not describe a `T`.
pub fn from_json<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, serde_json::Error> {
    let value = serde_json::from_slice(bytes)?;
    check_objects(bytes, &value)?;
    Ok(value)
}

/// Checks that a JSON text has no array where an object is expected. Serde also accepts an array with the values in the
/// order of the fields. Such a text is a mistake, and its meaning would depend on that order.
///
/// # Errors
/// When there is such an array. The error names its place.
pub fn check_objects<T: Serialize>(bytes: &[u8], value: &T) -> Result<(), serde_json::Error> {
    // A text without arrays cannot have this mistake.
    if !bytes.contains(&b'[') {
        return Ok(());
    }
    let (given, expected) = (serde_json::from_slice(bytes)?, serde_json::to_value(value)?);
    match array_for_object(&given, Some(&expected)) {
        None => Ok(()),
        Some(place) => {
            let what = place.strip_prefix('/').unwrap_or("the whole");
            let why = format_args!("{what} is an array, but must be an object or a single value");
            Err(serde::de::Error::custom(why))
        }
    }
}

/// The place of the first array that should be something else.
fn array_for_object(given: &Value, expected: Option<&Value>) -> Option<String> {
    match (given, expected) {
        (Value::Array(given), Some(Value::Array(expected))) => {
            let mut pairs = given.iter().zip(expected).enumerate();
            pairs.find_map(|(number, (given, expected))| {
                let place = array_for_object(given, Some(expected))?;
                Some(format!("/{number}{place}"))
            })
        }
        // An empty array may be missing from the encoded value.
        (Value::Array(given), None) if given.is_empty() => None,
        (Value::Array(_), _) => Some(String::new()),
        (Value::Object(given), expected) => given.iter().find_map(|(key, given)| {
            let place = array_for_object(given, expected.and_then(|expected| expected.get(key)))?;
            Some(format!("/{key}{place}"))
        }),
        _ => None,
    }
}

/// An error with all its causes, on one line.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_readable() {
        assert_eq!(size(0), "0 B");
        assert_eq!(size(4096), "4 KiB");
        assert_eq!(size(1 << 30), "1 GiB");
        assert_eq!(size(3 << 29), "1.5 GiB");
        let times = [50, 1_800, 9_000, 777_600].map(rough_time);
        assert_eq!(times, ["50 s", "30 min", "2.5 h", "9 days"]);
    }
    use crate::local_request::Fault;

    #[test]
    fn texts_in_all_supported_encodings_can_be_read() {
        let text = "name = \"größe\"\r\n";
        let utf16 = |mark: u16, bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            std::iter::once(mark)
                .chain(text.encode_utf16())
                .flat_map(bytes)
                .collect()
        };
        let saved = [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf16(0xfeff, u16::to_le_bytes),
            utf16(0xfeff, u16::to_be_bytes),
        ];
        for bytes in saved {
            assert_eq!(decode(bytes.clone()).as_deref(), Ok(text), "{bytes:?}");
        }
        assert_eq!(decode(Vec::new()).as_deref(), Ok(""));
        for (bytes, says) in [
            (&b"a\n\nb\n gr\xf6\xdfe"[..], "line 4"),
            (b"n\0a\0m\0e\0", "line 1"),
            (b"\xff\xfen\0a", "line 1"),
            (b"\xff\xfe\0\xd8", "line 1"),
        ] {
            let error = decode(bytes.to_vec()).unwrap_err();
            assert!(
                error.contains(says) && error.contains("save"),
                "{bytes:?}: {error}"
            );
        }
    }

    #[test]
    fn an_endless_file_is_refused() {
        let error = read(Path::new("/dev/zero")).unwrap_err().to_string();
        assert!(error.contains("more than 4 MiB"), "{error}");
    }

    #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
    struct Outer {
        list: Vec<Inner>,
        #[serde(default)]
        fault: Option<Fault>,
    }

    #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
    struct Inner {
        a: u32,
    }

    #[test]
    fn an_array_in_place_of_an_object_is_refused() {
        let read = |text: &str| from_json::<Outer>(text.as_bytes()).map_err(|error| error.to_string());
        let good = r#"{ "list": [{ "a": 1 }, { "a": 2 }], "fault": { "delay": 5 } }"#;
        assert_eq!(read(good).unwrap().list.len(), 2);
        for (text, says) in [
            (r#"[[{ "a": 1 }], null]"#, "the whole is an array"),
            (r#"{ "list": [{ "a": 1 }, [2]] }"#, "list/1 is an array"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(says), "{text}: {error}");
        }
    }
}
