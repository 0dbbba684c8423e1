//! Records failed logins as events.

use std::net::IpAddr;
use std::time::Duration;

use crate::cluster::handle::ClusterHandle;

/// Failed logins are recorded as one event in this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The failures that are not recorded yet, and the address of the last.
pub(crate) type Failures = tokio::sync::watch::Sender<Option<(u64, IpAddr)>>;

/// Records failed logins, for as long as the node runs.
pub(crate) async fn report_failures(handle: ClusterHandle, failures: Failures) {
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        if let Some((count, from)) = failures.send_replace(None) {
            // No user can be named "(unknown)", so these events displace no real user's events.
            handle.cluster.record_request(
                "(unknown)",
                &from.to_string(),
                format!("failed logins in one minute: {count}, the last from {from}"),
            );
        }
    }
}
