//! What each option of fio means here. It means what it means to fio, or is known not to change the requests, or is
//! refused. Where a job differs from fio's all the same, it has a notice.

use std::collections::BTreeMap;
use std::time::Duration;

use unibody_jobs::load::stamp::BLOCK;
use unibody_jobs::load::work::{Length, Pattern, Size, Work};

use super::details::{Details, Exit, Kind, Sizes, Spread};
use super::search::Target;
use super::steady::{Criterion, Steady};
use super::values::{
    by_kind, bytes, count, criterion, distribution, flag, number, range, request, sectors, size, split, time,
    time_in,
};

/// Most jobs of a file, with their copies.
pub(super) const JOBS_MAX: usize = 256;

/// A job of a file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Job {
    pub(crate) name: String,
    pub(super) work: Work,
    pub(super) details: Details,
    /// Its `iodepth`, even if its engine has less in flight.
    pub(super) depth_written: usize,
    pub(crate) copies: u16,
    /// Jobs of one stage run at the same time, and stages in turn.
    pub(super) stage: usize,
    /// Its group in the report. Each stage begins one.
    pub(crate) group: usize,
    /// Its group is reported as one job.
    pub(crate) is_merged: bool,
    /// Its options as they were written, without the global ones.
    pub(crate) options: BTreeMap<String, String>,
}

/// Most requests of a job in flight.
const DEPTH_MAX: u64 = 4096;
/// Options that do not change the requests: fio's way to the device, its threads, files and reports, priorities that
/// virtio does not carry, and contents that a volume does not care about.
const NO_EFFECT: &str = "\
    thread threads directory description invalidate randrepeat allrandrepeat random_generator allow_file_create \
    allow_mounted_write create_serialize create_on_open create_fsync fallocate fadvise_hint overwrite unlink fill_device \
    fill_fs cpus_allowed cpus_allowed_policy cpumask numa_cpu_nodes numa_mem_policy nice mem iomem hipri fixedbufs \
    registerfiles sqthread_poll sqthread_poll_cpu userspace_reap io_submit_mode flow_sleep rate_cycle clocksource \
    gtod_reduce disable_lat disable_clat disable_slat disable_bw_measurement disable_bw disk_util clat_percentiles \
    lat_percentiles slat_percentiles percentile_list write_bw_log write_iops_log write_lat_log write_hist_log \
    log_avg_msec log_hist_msec log_offset log_prio log_max_value per_job_logs continue_on_error ignore_error error_dump \
    prio prioclass priohint cmdprio cmdprio_class cmdprio_percentage cmdprio_bssplit cmdprio_hint refill_buffers \
    scramble_buffers buffer_compress_percentage buffer_compress_chunk dedupe_mode dedupe_global dedupe_percentage \
    dedupe_working_set_percentage verify_fatal verify_dump verify_async verify_interval verify_pattern \
    verify_state_save verify_write_sequence iodepth_batch iodepth_batch_submit iodepth_batch_complete_max force_async \
    nonvectored gtod_cpu significant_figures uri clientname clustername pool rbdname libblkio_driver libblkio_path";
/// Engines with which fio has one request in flight.
const SYNCHRONOUS: &str = "psync sync vsync pvsync pvsync2 mmap splice sg gfapi libpmem dev-dax pmemblk";
/// Engines with which it has `iodepth`.
const ASYNCHRONOUS: &str = "libaio aio io_uring io_uring_cmd posixaio solarisaio windowsaio libblkio xnvme spdk \
                            spdk_bdev nbd rbd rados libiscsi gfapi_async nfs dfs vitastor";
/// The checksums of `verify`.
const CHECKSUMS: &str = "crc32c crc32c-intel crc7 crc16 crc32 crc64 md5 xxhash sha1 sha256 sha512 sha3-224 sha3-256 \
                         sha3-384 sha3-512 meta";

fn is_in(words: &str, word: &str) -> bool {
    words.contains(word) && words.split(' ').any(|known| known == word)
}

pub(super) fn has_no_effect(key: &str) -> bool {
    is_in(NO_EFFECT, key)
}

/// The options of a section so far. Those that depend on others are kept apart until the section is complete.
#[derive(Clone, Default)]
pub(super) struct Section {
    pub(super) job: Job,
    /// It waits for all jobs before it.
    pub(super) waits: bool,
    pub(super) begins_group: bool,
    runtime: Duration,
    is_time_based: bool,
    is_asynchronous: bool,
    is_direct: bool,
    has_no_device: bool,
    /// What follows the colon of `rw`.
    modifier: i64,
    /// The values of `bs`, and those of `bssplit` and `bsrange`, which come first.
    bs: [Option<u64>; 3],
    file_size: Option<u64>,
    may_repeat: bool,
    distribution: Option<Spread>,
    is_strided: bool,
    zone: (u64, u64),
    rate_iops: [u64; 3],
    rate_iops_min: [u64; 3],
    think: (Duration, u64),
    exits: bool,
    exit: Option<Exit>,
    /// `fsync` and `fdatasync`; `end_fsync` and `fsync_on_close`.
    flush_every: [u64; 2],
    flushes_at_end: [bool; 2],
    skips_read_back: bool,
    backlog: u64,
    /// `iodepth_batch_complete_min` and `iodepth_low`.
    batch: (usize, usize),
    criterion: Option<Criterion>,
    /// `ss_dur`, `ss_ramp` and `ss_interval`.
    steady: [Duration; 3],
    /// `latency_target`, `latency_window` and `latency_percentile`.
    target: (Duration, Duration, Option<f64>),
}

impl Section {
    fn set_pattern(&mut self, value: &str) -> Result<(), String> {
        let (name, modifier) = value.split_once(':').unwrap_or((value, "0"));
        let work = &mut self.job.work;
        work.is_random = name.starts_with("rand");
        work.pattern = match name.strip_prefix("rand").unwrap_or(name) {
            "read" => Pattern::Read,
            "write" => Pattern::Write,
            "trim" => Pattern::Trim,
            "rw" | "readwrite" => Pattern::Mixed,
            _ => return Err("use read, write, rw, trim, randread, randwrite, randrw or randtrim".into()),
        };
        self.modifier = match modifier.strip_prefix('-') {
            _ if work.is_random => count(modifier)?.cast_signed(),
            Some(back) => -sectors(back)?.cast_signed(),
            None => sectors(modifier)?.cast_signed(),
        };
        Ok(())
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each of fio's options")]
    pub(super) fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        let Job { work, details, .. } = &mut self.job;
        let positive = |number: u64| Some(number).filter(|&number| number > 0);
        match key {
            "name" => self.job.name = value.into(),
            "rw" | "readwrite" => self.set_pattern(value)?,
            "ioengine" if value == "null" || is_in(SYNCHRONOUS, value) || is_in(ASYNCHRONOUS, value) => {
                (details.is_null, self.is_asynchronous) = (value == "null", is_in(ASYNCHRONOUS, value));
            }
            "ioengine" => return Err("this engine is not known to read and write a disk: use libaio".into()),
            "filename" => self.has_no_device = matches!(value, "/dev/null" | "/dev/zero"),
            "direct" => self.is_direct = flag(value)?,
            "buffered" => self.is_direct = !flag(value)?,
            "bs" | "blocksize" => by_kind(&mut self.bs, value, |text| request(text).map(Some))?,
            "bssplit" => by_kind(&mut details.sizes, value, |text| split(text).map(Some))?,
            "bsrange" | "blocksize_range" => {
                by_kind(&mut details.sizes, value, |text| range(text).map(Some))?
            }
            "ba" | "blockalign" => by_kind(&mut details.align, value, |text| request(text).map(Some))?,
            "iodepth" => work.depth = number(value, 1..=DEPTH_MAX)? as usize,
            "iodepth_batch_complete_min" | "iodepth_batch_complete" => {
                self.batch.0 = number(value, 0..=DEPTH_MAX)? as usize
            }
            "iodepth_low" => self.batch.1 = number(value, 0..=DEPTH_MAX)? as usize,
            "sync" if matches!(value, "none" | "sync" | "dsync") => details.is_synchronous = value != "none",
            "sync" => details.is_synchronous = flag(value)?,
            "nrfiles" if value == "1" => {}
            "numjobs" => self.job.copies = number(value, 1..=JOBS_MAX as u64)? as u16,
            "size" => work.size = Some(size(value)?).filter(|size| *size != Size::Bytes(0)),
            "filesize" => self.file_size = Some(bytes(value)?),
            "io_size" | "io_limit" => {
                details.amount = Some(size(value)?).filter(|size| *size != Size::Bytes(0))
            }
            "number_ios" => details.requests = positive(count(value)?),
            "loops" => details.repeats = count(value)?.saturating_sub(1),
            "offset" => work.offset = size(value)?,
            "offset_increment" => details.increment = Some(size(value)?),
            "runtime" | "timeout" => self.runtime = time(value)?,
            "ramp_time" => work.ramp = time(value)?,
            "startdelay" => details.delay = time(value)?,
            "time_based" => self.is_time_based = flag(value)?,
            "rwmixread" => work.read_percent = number(value, 0..=100)?,
            "rwmixwrite" => work.read_percent = 100 - number(value, 0..=100)?,
            "rate" => by_kind(&mut details.rates, value, bytes)?,
            "rate_min" | "ratemin" => by_kind(&mut details.rates_min, value, bytes)?,
            "rate_iops" => by_kind(&mut self.rate_iops, value, |text| {
                number(text, 0..=u32::MAX.into())
            })?,
            "rate_iops_min" => by_kind(&mut self.rate_iops_min, value, |text| {
                number(text, 0..=u32::MAX.into())
            })?,
            "rate_process" if matches!(value, "linear" | "poisson") => {
                details.is_poisson = value == "poisson"
            }
            "rate_process" => return Err("use linear or poisson".into()),
            "thinktime" => self.think.0 = time_in("us", value)?,
            "thinktime_blocks" => self.think.1 = count(value)?,
            "flow" => details.weight = number(value, 0..=1000)?,
            "fsync" => self.flush_every[0] = number(value, 0..=u32::MAX.into())?,
            "fdatasync" => self.flush_every[1] = number(value, 0..=u32::MAX.into())?,
            "end_fsync" => self.flushes_at_end[0] = flag(value)?,
            "fsync_on_close" => self.flushes_at_end[1] = flag(value)?,
            "randseed" => work.seed = number(value, 0..=u64::MAX)?,
            "norandommap" => self.may_repeat = flag(value)?,
            "random_distribution" => self.distribution = distribution(value)?,
            "zonemode" if matches!(value, "none" | "strided") => self.is_strided = value == "strided",
            "zonemode" => return Err("a volume has no zones: only none and strided are known".into()),
            "zonesize" => self.zone.0 = sectors(value)?,
            "zoneskip" => self.zone.1 = sectors(value)?,
            "stonewall" | "wait_for_previous" => self.waits = flag(value)?,
            "wait_for" => details.after = Some(value.into()),
            "new_group" => self.begins_group = flag(value)?,
            "group_reporting" => self.job.is_merged = flag(value)?,
            "exitall" => self.exits = flag(value)?,
            "exit_what" => {
                self.exit = Some(match value {
                    "group" => Exit::Group,
                    "stonewall" => Exit::Running,
                    "all" => Exit::All,
                    _ => return Err("use group, stonewall or all".into()),
                });
            }
            "steadystate" | "ss" => self.criterion = Some(criterion(value)?),
            "steadystate_duration" | "ss_dur" => self.steady[0] = time(value)?,
            "steadystate_ramp_time" | "ss_ramp" => self.steady[1] = time(value)?,
            "steadystate_check_interval" | "ss_interval" => self.steady[2] = time(value)?,
            "verify" if value == "0" || is_in(CHECKSUMS, value) => work.is_verified = value != "0",
            "verify" => {
                return Err(
                    "name a checksum such as crc32c: it stands for the blocks of `bench --verify`".into(),
                );
            }
            "latency_target" => self.target.0 = time_in("us", value)?,
            "latency_window" => self.target.1 = time_in("us", value)?,
            "latency_percentile" => {
                let percent = value
                    .parse()
                    .ok()
                    .filter(|percent| (0.0..=100.0).contains(percent));
                self.target.2 = Some(percent.ok_or("write a number from 0 to 100")?);
            }
            "do_verify" => self.skips_read_back = !flag(value)?,
            "verify_backlog" => self.backlog = count(value)?,
            _ if has_no_effect(key) => {}
            _ => {
                return Err(
                    "this option is not known: remove it, or run the file with fio in a guest".into(),
                );
            }
        }
        Ok(())
    }

    /// Settles the sizes of requests, and where they go.
    fn finish_addresses(&mut self, notices: &mut Vec<&str>) -> Result<(), String> {
        let Job { work, details, .. } = &mut self.job;
        let kinds = Kind::of(work.pattern);
        let bs = self.bs.map(|bs| bs.unwrap_or(work.bs));
        work.bs = bs[kinds[0] as usize];
        for (sizes, bs) in details.sizes.iter_mut().zip(bs).filter(|(_, bs)| *bs != work.bs) {
            sizes.get_or_insert(Sizes::Multiples(bs, bs));
        }
        if let Some(file_size) = self.file_size {
            let size = work.size.replace(Size::Bytes(file_size));
            details.amount = details
                .amount
                .or(size.filter(|size| size.bytes(file_size) < file_size));
        }
        let sizes: Vec<_> = details.bounds(work).collect();
        let aligns = kinds.iter().filter_map(|&kind| details.align[kind as usize]);
        let mut steps = sizes.iter().copied().chain(aligns);
        if work.is_verified
            && !steps
                .clone()
                .chain([
                    self.modifier.unsigned_abs() * u64::from(!work.is_random),
                    self.zone.0,
                    self.zone.1,
                ])
                .all(|bytes| bytes.is_multiple_of(BLOCK as u64))
        {
            return Err("verify needs requests of whole blocks of 4k".into());
        }
        if work.is_random {
            details.followers = (self.modifier - 1).max(0).unsigned_abs();
            let is_even = steps.all(|bytes| bytes == sizes[0]) && details.followers == 0;
            details.spread = match self.distribution.take() {
                Some(spread) => spread,
                None if self.may_repeat => Spread::Anywhere,
                None if is_even => Spread::Once,
                None => {
                    notices.push(
                        "random requests of several sizes, or in runs, may overlap, as with norandommap",
                    );
                    Spread::Anywhere
                }
            };
        } else {
            details.gap = self.modifier;
        }
        match (self.is_strided, self.zone) {
            (false, (0, 0)) => {}
            (true, (used @ 1.., _)) if !work.is_random && self.modifier == 0 && sizes.iter().all(|bs| *bs == sizes[0] && used.is_multiple_of(*bs)) => {
                details.zones = Some(self.zone);
            }
            _ => return Err("zones need zonemode=strided, sequential requests of one size, and a zonesize that is a multiple of it".into()),
        }
        Ok(())
    }

    /// Settles when requests are made, and when the job ends.
    fn finish_times(&mut self) -> Result<(), String> {
        let Job { work, details, .. } = &mut self.job;
        work.length = match (
            Some(self.runtime).filter(|time| !time.is_zero()),
            self.is_time_based,
        ) {
            (Some(time), true) => Length::Time(time),
            (None, true) => return Err("time_based needs a runtime".into()),
            (limit, false) => Length::Size(limit),
        };
        for &kind in Kind::of(work.pattern) {
            // To fio, a rate of requests is one of bytes in requests of the least size.
            let (least, kind) = (details.sizes(work, kind).least(), kind as usize);
            if details.rates[kind] > 0 && self.rate_iops[kind] > 0 {
                return Err("rate and rate_iops exclude each other".into());
            }
            details.rates[kind] += self.rate_iops[kind] * least;
            details.rates_min[kind] = details.rates_min[kind].max(self.rate_iops_min[kind] * least);
        }
        details.think = (!self.think.0.is_zero()).then_some((self.think.0, self.think.1.max(1)));
        details.exit = self.exits.then_some(self.exit.unwrap_or(Exit::Group));
        let (latency, window, percent) = self.target;
        if !latency.is_zero() {
            if window.is_zero() {
                return Err("latency_target needs a latency_window".into());
            }
            details.target = Some(Target {
                latency,
                percent: percent.unwrap_or(100.0),
                window,
            });
        }
        let [duration, ramp, interval] = self.steady;
        let interval = interval.max(Duration::from_secs(1));
        details.steady = self
            .criterion
            .filter(|_| !duration.is_zero())
            .map(|criterion| Steady {
                criterion,
                ramp,
                interval,
                samples: duration.div_duration_f64(interval).max(2.0) as usize,
            });
        Ok(())
    }

    /// The job, once all its options are known. `notices` gets how it differs from what fio does or the file says.
    pub(super) fn finish(mut self, notices: &mut Vec<&str>) -> Result<Job, String> {
        self.finish_addresses(notices)?;
        self.finish_times()?;
        self.job.depth_written = self.job.work.depth;
        let Job { work, details, .. } = &mut self.job;
        details.is_null |= self.has_no_device;
        details.flushes_at_end = self.flushes_at_end.contains(&true);
        work.flush_every = match self.flush_every {
            [every, 0] | [0, every] => every,
            [fsync, fdatasync] => {
                notices.push("of fsync and fdatasync only the more frequent one is done");
                fsync.min(fdatasync)
            }
        };
        if !self.is_asynchronous && std::mem::replace(&mut work.depth, 1) > 1 {
            notices.push(
                "as in fio, iodepth is 1 with a synchronous engine such as the default: add ioengine=libaio",
            );
        }
        let drained = if self.batch.1 == 0 {
            0
        } else {
            work.depth.saturating_sub(self.batch.1)
        };
        let refill = drained.max(self.batch.0).min(work.depth);
        details.refill = if refill > 1 { refill } else { 0 };
        if details.is_null {
            notices.push("as in fio, ioengine=null, /dev/null and /dev/zero reach no disk");
            work.is_verified = false;
            if !matches!(work.size, Some(Size::Bytes(_))) {
                return Err("a job without a disk needs a size in bytes".into());
            }
        } else if !self.is_direct {
            notices.push("there is no page cache here, so all jobs run as with direct=1");
        }
        match work.pattern {
            Pattern::Trim if work.is_verified => return Err("a trim can not be verified".into()),
            Pattern::Write | Pattern::Mixed if work.is_verified && !self.skips_read_back => {
                details.read_back = Some(if self.backlog == 0 { u64::MAX } else { self.backlog });
            }
            _ => {}
        }
        Ok(self.job)
    }
}

impl Job {
    /// The load of a job that says no more than a [`Work`] can, for a caller that makes the requests
    /// itself. It has the depth that is written, and one rate for reads and writes together.
    pub(crate) fn plain_work(&self) -> Option<unibody_jobs::load::work::Work> {
        let (mut work, details) = (self.work.clone(), &self.details);
        let plain = Details {
            spread: if details.spread == Spread::Once {
                Spread::Once
            } else {
                Spread::Anywhere
            },
            rates: details.rates,
            read_back: details.read_back,
            reads_blindly: details.reads_blindly,
            ..Details::default()
        };
        let rate = details.rates[Kind::Write as usize];
        let is_mixed = work.pattern == Pattern::Mixed;
        // The more frequent direction limits a mix.
        let share = if is_mixed {
            work.read_percent.max(100 - work.read_percent)
        } else {
            100
        };
        work.rate = (rate > 0).then(|| rate.div_ceil(work.bs) * 100 / share);
        work.depth = self.depth_written;
        (*details == plain && (!is_mixed || details.rates[Kind::Read as usize] == rate)).then_some(work)
    }
}
