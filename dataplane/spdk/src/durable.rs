//! Decides whether a flush of a bdev reaches its medium. What a bdev reports about itself does not say that:
//!
//! * The NVMe bdev takes a flush and completes it without telling the drive, unless `enable_flush` is set.
//! * Others, such as lvol, raid, uring and xnvme, report no cache whatever is below them.
//!
//! So only modules that are known to be right are accepted, and bdevs that the operator vouches for.

use serde_json::Value;

/// The modules that pass flushes on, and those that keep nothing over a restart anyway.
const HONEST: [&str; 7] = [
    "aio",
    "iscsi",
    "rbd",
    "virtio_blk",
    "virtio_scsi",
    "malloc",
    "null",
];

/// Whether a configuration has the NVMe bdev send flushes. An SPDK that lacks the option refuses the configuration.
pub fn enables_flush(config: &[u8]) -> bool {
    let config: Value = serde_json::from_slice(config).unwrap_or_default();
    let subsystems = config["subsystems"].as_array().into_iter().flatten();
    let calls = subsystems.flat_map(|subsystem| subsystem["config"].as_array().into_iter().flatten());
    let mut options = calls.filter(|call| call["method"] == "bdev_nvme_set_options");
    // A later call may switch it off.
    options
        .next_back()
        .is_some_and(|call| call["params"]["enable_flush"] == true)
}

/// Checks a bdev that the operator has not vouched for.
///
/// # Errors
/// If a loss of power could take writes that were flushed.
pub fn check(name: &str, module: &str, has_cache: bool, enables_flush: bool) -> Result<(), String> {
    let vouch = format!("If its drives have no volatile write cache, say so with --spdk-durable {name}");
    match module {
        "nvme" if enables_flush || !has_cache => Ok(()),
        "nvme" => Err(format!(
            "its drive has a volatile write cache, and SPDK's NVMe bdev drops flushes, so it would lose writes: name the drive by its PCI address, or set `enable_flush` in `bdev_nvme_set_options` (SPDK 25.09, JSON without comments). {vouch}"
        )),
        _ if HONEST.contains(&module) => Ok(()),
        _ => Err(format!(
            "SPDK's {module} bdev may not pass flushes on, so it could lose writes: use an aio bdev, or name the drive by its PCI address. {vouch}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_bdev_that_may_drop_flushes_is_refused() {
        let refusal = check("Nvme0n1", "nvme", true, false).unwrap_err();
        assert!(refusal.contains("enable_flush") && refusal.contains("--spdk-durable Nvme0n1"));
        assert_eq!(check("b", "nvme", true, true), Ok(()));
        assert_eq!(check("b", "nvme", false, false), Ok(()));
        assert_eq!(check("b", "aio", true, false), Ok(()));
        for module in ["lvol", "raid", "crypto", "uring", "xnvme", "future"] {
            assert!(check("b", module, false, true).unwrap_err().contains(module));
        }
    }

    #[test]
    fn the_last_options_of_the_nvme_bdev_count() {
        let enables = |values: &[Value]| {
            let call =
                |value| json!({ "method": "bdev_nvme_set_options", "params": { "enable_flush": value } });
            let calls: Vec<_> = values.iter().map(call).collect();
            let config = json!({ "subsystems": [{ "subsystem": "bdev", "config": calls }] });
            enables_flush(config.to_string().as_bytes())
        };
        assert!(enables(&[json!(false), json!(true)]));
        assert!(!enables(&[json!(true), json!(false)]) && !enables(&[]) && !enables(&[json!("true")]));
        assert!(!enables_flush(b"/* \"enable_flush\": true */"));
    }
}
