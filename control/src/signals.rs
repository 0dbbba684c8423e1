//! The signals that end a node.

use std::sync::mpsc;

use crate::spawn::spawn;

/// Handles SIGTERM and SIGINT. The receiver gets a message for each signal.
///
/// # Errors
/// When the system refuses to install the handler or to start its thread.
pub fn stop_on_signals() -> std::io::Result<mpsc::Receiver<()>> {
    let mut signals =
        signal_hook::iterator::Signals::new([signal_hook::consts::SIGTERM, signal_hook::consts::SIGINT])?;
    let (sender, receiver) = mpsc::channel();
    spawn("signals", move || {
        for _ in signals.forever() {
            crate::durable::stop();
            if sender.send(()).is_err() {
                return;
            }
        }
    })?;
    Ok(receiver)
}
