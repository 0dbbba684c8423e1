//! Shows the events of a job.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::json;
use unibody_client::text::size;
use unibody_jobs::{Caller, Event};

use super::progress::Bar;
use super::{Out, warn};
use crate::signals;

impl Out {
    /// The caller of a job on the command line. It prints the events, and cancels the job at a signal.
    pub(crate) fn caller(self) -> Caller {
        self.caller_with(signals::catch)
    }

    /// The same with another function than [`signals::catch`].
    pub(crate) fn caller_with(
        self,
        catch: fn(&Arc<AtomicBool>, &Arc<AtomicBool>) -> io::Result<()>,
    ) -> Caller {
        let (cancel, is_clean) = (Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
        let bar = Mutex::new(None);
        Caller::new(Arc::clone(&cancel), move |event| {
            let mut bar = bar.lock().unwrap_or_else(PoisonError::into_inner);
            match event {
                Event::Warning(text) => warn([text]),
                Event::Progress { what, done, total } => {
                    bar.get_or_insert_with(|| Bar::new(&what, self)).show(done, total)
                }
                Event::StageEnded => bar.take().into_iter().for_each(Bar::end),
                Event::Step { .. } | Event::Relayed(_) | Event::Imported { .. } if self.json => {}
                Event::Step { at, what } => eprintln!("{}", Event::step_line(at, &what)),
                Event::Relayed(line) => eprintln!("{line}"),
                Event::Imported { bytes, seconds } => {
                    println!(
                        "{} in {seconds:.1} s, {}/s",
                        size(bytes),
                        size((bytes as f64 / seconds) as u64)
                    );
                }
                Event::Serving(uri) if self.json => println!("{:#}", json!({ "uri": uri })),
                Event::Serving(uri) => println!("{uri}"),
                Event::NeedsCleanup(true) => {
                    is_clean.store(false, Ordering::Relaxed);
                    warn(
                        catch(&cancel, &is_clean)
                            .err()
                            .map(|why| format!("signals cannot be caught: {why}")),
                    );
                }
                Event::NeedsCleanup(false) => is_clean.store(true, Ordering::Relaxed),
            }
        })
    }
}
