//! The log of a running node: writes `tracing` events to stderr as `unibody: MESSAGE`.
//!
//! If a filter is given, each line ends with the event's level, module and fields. For journald, each line starts with
//! its priority. Warnings are rate-limited, so that a guest or client can neither flood the log nor suppress warnings
//! about others: see [`Allowance`].

use std::collections::HashMap;
use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use clap::Args;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// The common prefix of Unibody's module names.
const OURS: &str = "unibody";
/// The burst limit for warnings from one call site about one object. After the burst, one line per second is allowed.
const LINES_MAX: f64 = 1000.0;
/// Maximum number of (call site, object) pairs that the rate limiter tracks.
const THINGS_MAX: usize = 4096;

/// For the commands that run a node.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct LogArgs {
    /// What to log: error, warn, info, debug or trace, also by module, as in `info,unibody_control::raft=debug`. Each
    /// line then ends with its level, module and fields [default: info, without them].
    #[arg(long, value_name = "LEVEL", env = "UNIBODY_LOG", value_parser = parse_filter)]
    log: Option<Filter>,
}

#[derive(Clone, Debug)]
struct Filter {
    targets: Targets,
    /// The user has asked for it, so each line ends with its origin.
    is_given: bool,
}

fn default_filter() -> Targets {
    Targets::new().with_target(OURS, LevelFilter::INFO)
}

/// A level alone is for our own modules. The library's parser would take a mistyped level for the name of a module.
fn parse_filter(text: &str) -> Result<Filter, String> {
    let mut filter = default_filter();
    // An empty variable counts as one that is not set.
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (module, level) = part.split_once('=').unwrap_or((OURS, part));
        let known: Option<LevelFilter> = level.parse().ok().filter(|_| !level.is_empty());
        let known = known.ok_or_else(|| {
            format!(
                "{level:?} is not a log level: use error, warn, info, debug, trace or off, or MODULE=LEVEL"
            )
        })?;
        filter = filter.with_target(module, known);
    }
    Ok(Filter {
        targets: filter,
        is_given: !text.is_empty(),
    })
}

/// A token bucket for one call site and object: the lines still allowed, and the lines suppressed since the last one
/// written.
struct Allowance {
    lines: f64,
    since: Instant,
    left_out: u64,
}

impl Allowance {
    fn new(now: Instant) -> Self {
        Allowance {
            lines: LINES_MAX,
            since: now,
            left_out: 0,
        }
    }

    /// Returns `None` if this line must be suppressed, otherwise the number of lines suppressed before it.
    fn take(&mut self, now: Instant) -> Option<u64> {
        let gained = now.duration_since(self.since).as_secs_f64();
        self.lines = (self.lines + gained).min(LINES_MAX);
        self.since = now;
        if self.lines < 1.0 {
            self.left_out += 1;
            return None;
        }
        self.lines -= 1.0;
        Some(std::mem::take(&mut self.left_out))
    }
}

/// Writes events as lines to `output`.
struct Log<W> {
    /// Lines end with level, module and fields.
    detailed: bool,
    /// Lines begin with a syslog priority for journald.
    prioritized: bool,
    /// Keyed by the call site and the event's fields, which identify the object.
    allowances: Mutex<HashMap<(Identifier, String), Allowance>>,
    output: W,
}

impl<W> Log<W> {
    /// Calls [`Allowance::take`] on the bucket for this call site and object.
    fn allow(&self, place: Identifier, thing: &str) -> Option<u64> {
        let now = Instant::now();
        let mut allowances = self.allowances.lock().unwrap_or_else(PoisonError::into_inner);
        if allowances.len() >= THINGS_MAX {
            allowances.clear();
        }
        let allowance = allowances.entry((place, thing.to_owned()));
        allowance.or_insert_with(|| Allowance::new(now)).take(now)
    }
}

/// Starts logging to stderr. Call this only once.
pub(crate) fn start(args: &LogArgs) {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    let stderr = std::io::stderr().as_fd().try_clone_to_owned().map(File::from);
    let filter = args
        .log
        .clone()
        .map_or_else(default_filter, |filter| filter.targets);
    let log = Log {
        detailed: args.log.as_ref().is_some_and(|filter| filter.is_given),
        prioritized: stderr.is_ok_and(|stderr| is_stream(&stream, &stderr)),
        allowances: Mutex::default(),
        output: |line: &str| {
            // Ignore write errors: the node must keep running if the reader of its output exits.
            std::io::stderr().write_all(line.as_bytes()).ok();
        },
    };
    let subscriber = tracing_subscriber::registry().with(filter).with(log);
    tracing::subscriber::set_global_default(subscriber).expect("logging should be started only once");
}

/// Whether a file is the one that systemd names in `JOURNAL_STREAM`, as DEVICE:INODE.
fn is_stream(stream: &str, file: &File) -> bool {
    file.metadata()
        .is_ok_and(|meta| stream == format!("{}:{}", meta.dev(), meta.ino()))
}

impl<S: Subscriber, W: Fn(&str) + 'static> Layer<S> for Log<W> {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let mut text = Text::default();
        event.record(&mut text);
        // Limit only warnings and errors. Reports of the node's own actions, such as the volumes that it serves, must
        // be complete.
        let is_limited = *metadata.level() <= Level::WARN;
        let left_out = match is_limited {
            true => self.allow(metadata.callsite(), &text.fields),
            false => Some(0),
        };
        let Some(left_out) = left_out else {
            return;
        };
        let mut line = format!("unibody: {}", text.message);
        if left_out > 0 {
            write!(line, " ({left_out} lines like this one were left out)").ok();
        }
        if self.detailed {
            let level = metadata.level().as_str().to_lowercase();
            write!(line, " [{level} {}{}]", metadata.target(), text.fields).ok();
        }
        if self.prioritized {
            let priority = priority(*metadata.level());
            // journald treats each line as a separate message.
            line = format!("<{priority}>{}", line.replace('\n', &format!("\n<{priority}>")));
        }
        line.push('\n');
        (self.output)(&line);
    }
}

/// The syslog priority for a level.
fn priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        Level::DEBUG | Level::TRACE => 7,
    }
}

/// An event's message, and its other fields as ` NAME=VALUE`.
#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        }
        .ok();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;

    /// Runs `work` and returns the log output.
    fn logged(filter: Option<&str>, prioritized: bool, work: impl FnOnce()) -> String {
        let lines = Arc::new(Mutex::new(String::new()));
        let output = Arc::clone(&lines);
        let filter = parse_filter(filter.unwrap_or_default()).unwrap();
        let log = Log {
            detailed: filter.is_given,
            prioritized,
            allowances: Mutex::default(),
            output: move |line: &str| output.lock().unwrap().push_str(line),
        };
        tracing::subscriber::with_default(
            tracing_subscriber::registry().with(filter.targets).with(log),
            work,
        );
        std::mem::take(&mut *lines.lock().unwrap())
    }

    #[test]
    fn a_filter_selects_events_and_appends_their_origin() {
        let report = || {
            let disk = String::from("d0");
            tracing::error!(disk, "disk {disk} is gone");
            tracing::debug!(target: "unibody_control::agent", "a detail");
            tracing::debug!(target: "unibody_control::raft::core", term = 7, "another");
            tracing::warn!(target: "openraft::engine", "not ours");
        };
        assert_eq!(logged(None, false, report), "unibody: disk d0 is gone\n");
        assert_eq!(
            logged(Some("off,unibody_control::raft=debug"), false, report),
            "unibody: another [debug unibody_control::raft::core term=7]\n"
        );
        let all = logged(Some("debug,openraft=warn"), false, report);
        assert_eq!(all.lines().count(), 4, "{all}");
        assert!(
            all.starts_with("unibody: disk d0 is gone [error unibody::daemon::log::tests disk=d0]\n"),
            "{all}"
        );
        assert_eq!(
            parse_filter("").map(|filter| filter.targets),
            Ok(default_filter())
        );
        for wrong in ["wrn", "info,unibody_control=much", "unibody_control="] {
            let error = parse_filter(wrong).unwrap_err();
            assert!(error.contains("use error, warn"), "{error}");
        }
    }

    #[test]
    fn journald_gets_the_level_of_each_line() {
        let report = || {
            tracing::error!("one\ntwo");
            tracing::warn!("three");
            tracing::info!("four");
        };
        assert_eq!(
            logged(None, true, report),
            "<3>unibody: one\n<3>two\n<4>unibody: three\n<6>unibody: four\n"
        );
        let file = tempfile::tempfile().unwrap();
        let meta = file.metadata().unwrap();
        assert!(is_stream(&format!("{}:{}", meta.dev(), meta.ino()), &file));
        assert!(!is_stream(&format!("{}:{}", meta.dev(), meta.ino() + 1), &file));
        assert!(!is_stream("", &file));
    }

    #[test]
    fn one_guest_can_not_fill_the_log_nor_silence_others() {
        let most = LINES_MAX as usize;
        let text = logged(None, false, || {
            for noisy in [true; 10_000].into_iter().chain([false]) {
                let volume = if noisy { "a" } else { "b" };
                tracing::warn!(volume, "volume {volume}: a guest does it again");
            }
            tracing::warn!("another place");
        });
        assert_eq!(
            text.matches("volume b").count(),
            1,
            "volume b should still be logged"
        );
        let count = text.lines().count();
        assert!((most + 2..9 * most).contains(&count), "{count} lines");
        let info = || (0..2 * most).for_each(|socket| tracing::info!("serving {socket}"));
        assert_eq!(logged(None, false, info).lines().count(), 2 * most);
        assert!(text.ends_with("unibody: another place\n"));

        let start = Instant::now();
        let mut allowance = Allowance::new(start);
        let taken = (0..most + 5).filter(|_| allowance.take(start).is_some());
        assert_eq!(taken.count(), most);
        assert_eq!(allowance.take(start + Duration::from_secs(1)), Some(5));
        assert_eq!(allowance.take(start + Duration::from_secs(1)), None);
    }
}
