//! The syntax of a disk on a command line or in a configuration: `mem:2G,domain=a`, `null:1G`, `./d0.img,domain=b`. A
//! comma within a path or name is written twice.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use crate::ids::BLOCK;

/// Longest name of a failure domain or a class.
const DOMAIN_BYTES_MAX: usize = 64;

/// The storage behind a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Backend {
    /// This process's memory, with the size in bytes.
    Memory(u64),
    /// No storage. The disk only reports this size in bytes.
    Null(u64),
    /// A file or block device, or a device of the [`driver`](super::driver).
    Path(PathBuf),
}

/// A disk and its failure domain. By default each disk is its own domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskSpec {
    /// The storage behind the disk.
    pub backend: Backend,
    /// The failure domain.
    pub domain: Option<String>,
    /// The class, in place of what the kernel says.
    pub class: Option<String>,
}

/// Why the description of a disk is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    /// The description is empty.
    #[error("a disk needs a path, `mem:SIZE` or `null:SIZE`")]
    Empty,
    /// The size is not valid.
    #[error(
        "`{0}` is not a size: a whole number of bytes, or one followed by K, M, G or T (powers of 1024), more than zero"
    )]
    Size(String),
    /// Unknown option.
    #[error(
        "`{0}` is not an option of a disk; there are `domain=NAME` and `class=NAME`, and a comma in a path is written twice"
    )]
    Option(String),
    /// An option is given more than once.
    #[error("`domain=` or `class=` is given twice")]
    Twice,
    /// Invalid name of a failure domain.
    #[error("`{0}` is not the name of a failure domain: that has 1 to 64 printable characters")]
    Domain(String),
    /// Invalid name of a class.
    #[error(
        "`{0}` is not the name of a class: use nvme, ssd, hdd, or another word than `any` of up to 64 small letters, digits and `-`"
    )]
    Class(String),
}

impl FromStr for DiskSpec {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Self, SpecError> {
        let mut parts = split(text).into_iter();
        let backend = match parts.next().unwrap_or_default().as_str() {
            "" => return Err(SpecError::Empty),
            name => match (name.strip_prefix("mem:"), name.strip_prefix("null:")) {
                (Some(size), _) => Backend::Memory(parse_size(size)?),
                (_, Some(size)) => Backend::Null(parse_size(size)?),
                _ => Backend::Path(PathBuf::from(name)),
            },
        };
        let (mut domain, mut class) = (None, None);
        for part in parts {
            if let Some(name) = part.strip_prefix("class=") {
                let is_word = name
                    .bytes()
                    .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
                    && !name.starts_with('-');
                if !is_word || name == "any" || !(1..=DOMAIN_BYTES_MAX).contains(&name.len()) {
                    return Err(SpecError::Class(name.into()));
                }
                if class.replace(name.to_owned()).is_some() {
                    return Err(SpecError::Twice);
                }
                continue;
            }
            let name = part
                .strip_prefix("domain=")
                .ok_or_else(|| SpecError::Option(part.clone()))?;
            if name.is_empty() || name.len() > DOMAIN_BYTES_MAX || name.chars().any(char::is_control) {
                return Err(SpecError::Domain(name.into()));
            }
            if domain.replace(name.to_owned()).is_some() {
                return Err(SpecError::Twice);
            }
        }
        Ok(DiskSpec {
            backend,
            domain,
            class,
        })
    }
}

impl fmt::Display for DiskSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.backend {
            Backend::Memory(bytes) => write!(f, "mem:{bytes}")?,
            Backend::Null(bytes) => write!(f, "null:{bytes}")?,
            Backend::Path(path) => f.write_str(&doubled(&path.display().to_string()))?,
        }
        self.class
            .iter()
            .try_for_each(|class| write!(f, ",class={class}"))?;
        match &self.domain {
            Some(domain) => write!(f, ",domain={}", doubled(domain)),
            None => Ok(()),
        }
    }
}

/// Splits a text at commas. `,,` is a literal comma.
pub fn split(text: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        match parts.last_mut() {
            Some(part) if letter != ',' || letters.next_if_eq(&',').is_some() => part.push(letter),
            _ => parts.push(String::new()),
        }
    }
    parts
}

/// Escapes commas for [`split`].
fn doubled(text: &str) -> String {
    text.replace(',', ",,")
}

/// Reads a number of bytes: `4096`, `64K`, `2G`, `1.5 TiB`. Units are powers of 1024, whether written `G`, `GB`,
/// `Gi` or `GiB`, in any case. A fraction is rounded down to whole blocks.
///
/// # Errors
/// [`SpecError::Size`], also for zero and for more than 2^63.
pub fn parse_size(text: &str) -> Result<u64, SpecError> {
    size(text).ok_or_else(|| SpecError::Size(text.to_owned()))
}

fn size(text: &str) -> Option<u64> {
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let (number, unit) = text.split_at(text.find(|c| !is_number(c)).unwrap_or(text.len()));
    let shift = match unit.trim_start().to_ascii_uppercase().as_str() {
        "" | "B" => 0,
        "K" | "KB" | "KI" | "KIB" => 10,
        "M" | "MB" | "MI" | "MIB" => 20,
        "G" | "GB" | "GI" | "GIB" => 30,
        "T" | "TB" | "TI" | "TIB" => 40,
        "P" | "PB" | "PI" | "PIB" => 50,
        _ => return None,
    };
    let bytes = match number.split_once('.') {
        None => number.parse::<u64>().ok()?.checked_mul(1 << shift)?,
        Some((whole, fraction)) => {
            let parts = 10u128.checked_pow(fraction.len().try_into().ok()?)?;
            let all: u128 = format!("{whole}{fraction}").parse().ok()?;
            let bytes = u64::try_from(all.checked_mul(1 << shift)? / parts).ok()?;
            bytes - bytes % BLOCK as u64
        }
    };
    (1..=1 << 63).contains(&bytes).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_forms_are_parsed() {
        let spec = |text: &str| text.parse::<DiskSpec>();
        assert_eq!(
            spec("mem:2G,domain=a"),
            Ok(DiskSpec {
                class: None,
                backend: Backend::Memory(2 << 30),
                domain: Some("a".into())
            })
        );
        assert_eq!(spec("null:1G").unwrap().backend, Backend::Null(1 << 30));
        assert_eq!(
            spec("./d0.img,domain=rack-1.b"),
            Ok(DiskSpec {
                class: None,
                backend: Backend::Path("./d0.img".into()),
                domain: Some("rack-1.b".into())
            })
        );
        assert_eq!(
            spec("a,,b.img,domain=row 1,, left"),
            Ok(DiskSpec {
                class: None,
                backend: Backend::Path("a,b.img".into()),
                domain: Some("row 1, left".into())
            })
        );
        for text in [
            "mem:1073741824,domain=a",
            "null:4096",
            "/dev/sdb",
            "/a,,b,domain=c,,d",
        ] {
            assert_eq!(spec(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_specs_give_specific_errors() {
        let spec = |text: &str| text.parse::<DiskSpec>().unwrap_err();
        assert_eq!(spec(""), SpecError::Empty);
        assert_eq!(spec(",domain=a"), SpecError::Empty);
        for size in [
            "",
            "0",
            "-1",
            "2X",
            "G",
            "99999999999T",
            "20000000000000000000",
            "1iB",
        ] {
            assert_eq!(
                spec(&format!("mem:{size}")),
                SpecError::Size(size.into()),
                "{size}"
            );
        }
        assert_eq!(spec("x,size=3"), SpecError::Option("size=3".into()));
        assert_eq!(spec("x,"), SpecError::Option(String::new()));
        assert_eq!(spec("x,domain="), SpecError::Domain(String::new()));
        assert_eq!(spec("x,domain=a\nb"), SpecError::Domain("a\nb".into()));
        assert_eq!(spec("x,a,b"), SpecError::Option("a".into()));
        assert_eq!(spec("x,domain=a,domain=b"), SpecError::Twice);
    }

    #[test]
    fn sizes_are_parsed_with_units() {
        for (text, bytes) in [
            ("512", 512),
            ("64K", 65536),
            ("1m", 1 << 20),
            ("3GiB", 3 << 30),
            ("512Mi", 512 << 20),
            ("1T", 1 << 40),
            ("10GB", 10 << 30),
            ("10 gb", 10 << 30),
            ("1.5T", 3 << 39),
            ("0.1G", 107_372_544),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in [
            "",
            "G",
            ".",
            "1.2.3G",
            "-1G",
            "1 G B",
            "10 Gbit",
            "1e3",
            "99999999T",
        ] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }
}
