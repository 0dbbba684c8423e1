//! What a process uses, and the median of several runs.

/// A number of `/proc/PID/stat`. The fields count from the one after the name.
fn stat(pid: u32, field: usize) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process should be running");
    let mut fields = stat.rsplit_once(')').unwrap().1.split_whitespace();
    fields.nth(field).unwrap().parse().unwrap()
}

/// CPU time of a process so far, in ticks of 10 ms. The kernel counts so on all architectures.
pub fn ticks(pid: u32) -> u64 {
    stat(pid, 11) + stat(pid, 12)
}

/// The same in seconds.
pub fn cpu_seconds(pid: u32) -> f64 {
    ticks(pid) as f64 / 100.0
}

/// Number of threads of a process.
pub fn threads(pid: u32) -> u64 {
    stat(pid, 17)
}

/// Resident memory of a process, bytes.
pub fn resident(pid: u32) -> u64 {
    let pages = std::fs::read_to_string(format!("/proc/{pid}/statm")).expect("the process should be running");
    pages.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4096
}

/// The median. Sorts the values.
pub fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The text "median [min - max]", with so many digits after the point. Sorts the values.
pub fn range(values: &mut [f64], digits: usize) -> String {
    let (median, min, max) = (median(values), values[0], values[values.len() - 1]);
    format!("{median:.digits$} [{min:.digits$} - {max:.digits$}]")
}

/// The [`range`] of the ratios of runs that were made in pairs.
pub fn ratio(ours: &[f64], theirs: &[f64]) -> String {
    let mut ratios: Vec<f64> = ours
        .iter()
        .zip(theirs)
        .map(|(ours, theirs)| ours / theirs)
        .collect();
    range(&mut ratios, 2)
}
