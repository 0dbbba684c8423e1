//! What the status says about coded volumes.

use serde_json::Value;

use crate::each;

/// Whether a volume is healthy, and has at least so many MiB in stripes of its own scheme and class, with nothing left to code.
pub fn is_coded(status: &Value, name: &str, mib: u64) -> bool {
    each(&status["volumes"]).any(|volume| {
        let (coded, layout) = (&volume["coded"], &volume["layout"]);
        volume["name"] == name
            && volume["state"] == "healthy"
            && coded["is_surveyed"] == true
            && coded["coded"].as_u64() >= Some(mib << 20)
            && [
                &coded["regions_waiting"],
                &layout["columns_to_change"],
                &layout["misplaced"],
            ] == [0; 3]
    })
}

/// The bytes that are taken on each disk in service.
pub fn taken(status: &Value) -> Vec<u64> {
    each(&status["disks"])
        .filter_map(|disk| Some(disk["capacity"].as_u64()? - disk["free"].as_u64()?))
        .collect()
}
