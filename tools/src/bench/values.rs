//! Reads the values of fio's options. An error says what to write.

use std::ops::RangeInclusive;
use std::time::Duration;

use unibody_jobs::load::work::{REQUEST_MAX, Size};

use super::details::{Sizes, Spread};
use super::steady::{Criterion, Measure};

/// Longest time, microseconds.
const TIME_MAX: u64 = 1_000_000_000_000_000;
/// Largest size, bytes. Sums and multiples of such sizes do not overflow.
const BYTES_MAX: u64 = 1 << 54;

pub(super) fn number(text: &str, range: RangeInclusive<u64>) -> Result<u64, String> {
    let found = text.parse().ok().filter(|number| range.contains(number));
    found.ok_or_else(|| format!("write one whole number from {} to {}", range.start(), range.end()))
}

/// A number of requests, which may have a unit as in `10k`.
pub(super) fn count(text: &str) -> Result<u64, String> {
    bytes(text).map_err(|_| "write one whole number".into())
}

/// Splits `4k` into 4 and `k`.
fn with_unit(text: &str) -> (Option<u64>, String) {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    (digits.parse().ok(), unit.to_ascii_lowercase())
}

pub(super) fn bytes(text: &str) -> Result<u64, String> {
    let (count, unit) = with_unit(text);
    let shift = match unit.strip_suffix('b').unwrap_or(&unit) {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        "ki" | "mi" | "gi" | "ti" => {
            return Err("fio takes KiB for 1,000 bytes: write k, m, g or t for powers of 1,024".into());
        }
        _ => return Err("write one size, such as 4k or 10g".into()),
    };
    let bytes = count.and_then(|count| count.checked_mul(1 << shift));
    (bytes.filter(|bytes| *bytes <= BYTES_MAX)).ok_or_else(|| "write one size, such as 4k or 10g".into())
}

/// A size that a disk can address.
pub(super) fn sectors(text: &str) -> Result<u64, String> {
    Some(bytes(text)?)
        .filter(|bytes| bytes.is_multiple_of(512))
        .ok_or_else(|| "write a multiple of 512 bytes".into())
}

pub(super) fn request(text: &str) -> Result<u64, String> {
    match bytes(text)? {
        bs @ 1..=REQUEST_MAX if bs.is_multiple_of(512) => Ok(bs),
        _ => Err("a request is a multiple of 512 bytes, up to 1g".into()),
    }
}

pub(super) fn size(text: &str) -> Result<Size, String> {
    match text.strip_suffix('%') {
        Some(percent) => number(percent, 0..=100).map(Size::Percent),
        None => bytes(text).map(Size::Bytes),
    }
}

/// A time. A number without a unit counts in `plain`.
pub(super) fn time_in(plain: &str, text: &str) -> Result<Duration, String> {
    let (count, unit) = with_unit(text);
    let micros = match if unit.is_empty() { plain } else { &*unit } {
        "us" | "usec" => Some(1),
        "ms" | "msec" => Some(1_000),
        "s" | "sec" => Some(1_000_000),
        "m" => Some(60_000_000),
        "h" => Some(3_600_000_000),
        "d" => Some(86_400_000_000),
        _ => None,
    };
    let micros = count
        .zip(micros)
        .and_then(|(count, micros)| count.checked_mul(micros));
    (micros
        .filter(|&micros| micros <= TIME_MAX)
        .map(Duration::from_micros))
    .ok_or_else(|| "write a time, such as 30s, 500ms or 2m".into())
}

pub(super) fn time(text: &str) -> Result<Duration, String> {
    time_in("s", text)
}

pub(super) fn flag(text: &str) -> Result<bool, String> {
    Ok(text.is_empty() || number(text, 0..=1)? == 1)
}

/// Sets the values for reads, writes and trims from `a,b,c`. The last one counts for the rest, and an empty one for none.
pub(super) fn by_kind<T>(
    values: &mut [T; 3],
    text: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<(), String> {
    let parts: Vec<_> = text.split(',').collect();
    if parts.len() > values.len() || text.is_empty() {
        return Err("write one value, or those for reads, writes and trims with commas".into());
    }
    for (index, value) in values.iter_mut().enumerate() {
        match parts[index.min(parts.len() - 1)] {
            "" => {}
            part => *value = parse(part)?,
        }
    }
    Ok(())
}

/// Percentages that add up to 100. Those that are left out, or zero, share the rest.
fn shares(parts: &[&str]) -> Result<Vec<u64>, String> {
    let given = parts.iter().map(|part| {
        (!matches!(*part, "" | "0"))
            .then(|| number(part, 0..=100))
            .transpose()
    });
    let given = given.collect::<Result<Vec<_>, _>>()?;
    let open = given.iter().filter(|share| share.is_none()).count() as u64;
    match 100u64.checked_sub(given.iter().flatten().sum()) {
        Some(rest) if rest == 0 || (1..=rest).contains(&open) => Ok(given
            .iter()
            .map(|share| share.unwrap_or_else(|| rest / open))
            .collect()),
        _ => Err("the percentages have to add up to 100".into()),
    }
}

/// The two sides of `a/b:c/d`.
fn pairs(text: &str) -> (Vec<&str>, Vec<&str>) {
    text.split(':')
        .map(|pair| pair.split_once('/').unwrap_or((pair, "")))
        .unzip()
}

/// The value of `bssplit`, as in `4k/90:64k/10`.
pub(super) fn split(text: &str) -> Result<Sizes, String> {
    let (sizes, percents) = pairs(text);
    let sizes = sizes.into_iter().map(request).collect::<Result<Vec<_>, _>>()?;
    Ok(Sizes::Split(sizes.into_iter().zip(shares(&percents)?).collect()))
}

/// The value of `bsrange`, as in `4k-16k`.
pub(super) fn range(text: &str) -> Result<Sizes, String> {
    let (one, other) = text
        .split_once(['-', ':'])
        .ok_or("write two sizes, such as 4k-16k")?;
    let (one, other) = (request(one)?, request(other)?);
    Ok(Sizes::Multiples(one.min(other), one.max(other)))
}

/// The value of `random_distribution`. `None` for the uniform one.
pub(super) fn distribution(text: &str) -> Result<Option<Spread>, String> {
    match text.split_once(':').unwrap_or((text, "")) {
        ("random", "") => Ok(None),
        ("zoned", zones) => {
            let (requests, space) = pairs(zones);
            Ok(Some(Spread::Zoned(
                shares(&requests)?.into_iter().zip(shares(&space)?).collect(),
            )))
        }
        ("zipf", theta) => match theta.parse() {
            Ok(theta @ (0.01..=0.999 | 1.001..=10.0)) => Ok(Some(Spread::Zipf(theta))),
            _ => Err("write one number from 0.01 to 10 other than 1, as in zipf:1.2".into()),
        },
        _ => Err("only random, zoned and zipf are known".into()),
    }
}

/// The value of `steadystate`, as in `iops_slope:0.1%`.
pub(super) fn criterion(text: &str) -> Result<Criterion, String> {
    let wrong = || "write iops, bw or lat, perhaps with _slope, and a limit, as in iops:2%".to_owned();
    let (name, limit) = text.split_once(':').ok_or_else(wrong)?;
    let measure = match name.strip_suffix("_slope").unwrap_or(name) {
        "iops" => Measure::Requests,
        "bw" => Measure::Bytes,
        "lat" => Measure::Latency,
        _ => return Err(wrong()),
    };
    let fraction = |text: &str| {
        text.parse()
            .ok()
            .filter(|limit: &f64| (0.0..1e18).contains(limit))
    };
    let percent = limit.strip_suffix('%');
    let limit = match (percent, measure) {
        (Some(percent), _) => fraction(percent).ok_or_else(wrong)?,
        (None, Measure::Requests) => fraction(limit).ok_or_else(wrong)?,
        (None, Measure::Bytes) => bytes(limit)? as f64,
        (None, Measure::Latency) => time_in("us", limit)?.as_nanos() as f64,
    };
    Ok(Criterion {
        measure,
        is_slope: name.ends_with("_slope"),
        is_percent: percent.is_some(),
        limit,
    })
}
