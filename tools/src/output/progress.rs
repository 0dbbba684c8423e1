//! A progress bar for long commands, on stderr. It is shown only on a terminal, and not with --json.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::Out;

/// A progress bar.
pub(crate) struct Bar(ProgressBar);

fn style(template: &str) -> ProgressStyle {
    let style = ProgressStyle::with_template(template).expect("the template should be valid");
    style.progress_chars("#-")
}

impl Bar {
    pub(crate) fn new(what: &str, out: Out) -> Self {
        let target = match out.json {
            true => ProgressDrawTarget::hidden(),
            false => ProgressDrawTarget::stderr_with_hz(10),
        };
        Bar(ProgressBar::with_draw_target(None, target).with_prefix(what.to_owned()))
    }

    /// Shows the progress. With a total of zero it shows the bytes that are done.
    pub(crate) fn show(&mut self, done: u64, total: u64) {
        self.0.set_style(style(match total == 0 && done > 0 {
            true => "{prefix} {binary_bytes}",
            false => "{prefix} [{bar:30}] {percent:>3} %",
        }));
        self.0.update(|state| {
            state.set_len(total.max(1));
            state.set_pos(done);
        });
    }

    /// Removes the bar.
    pub(crate) fn end(self) {
        self.0.finish_and_clear();
    }
}
