//! `unibody doctor` on a node of a cluster.

use serde_json::Value;
use unibody_harness::{Plan, each, free_address, wait};

#[test]
fn the_doctor_names_problems_and_writes_a_report_without_secrets() {
    let cluster = Plan::with(&["--memory", "16T"]).start(2, 1);
    let (file, gone) = (cluster.str("report.json"), free_address());
    let config = || -> Value {
        serde_json::from_slice(&std::fs::read(cluster.home(1) + "/node.json").unwrap()).unwrap()
    };
    wait("the node has recorded the other", || {
        config()["seeds"].get(0).map(drop)
    });
    let (join, api) = (cluster.token(&[]), cluster.token(&["--for-api"]));
    let mut doctor = cluster.command(1, &["doctor", "--json", "--peer", &gone, "--report", &file]);
    let output = doctor.output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let said: Value = serde_json::from_slice(&output.stdout).unwrap();
    let found = |check: &str, words: &str| {
        let mut all = each(&said["findings"]);
        let one = all.find(|one| one["check"] == check && one["text"].as_str().unwrap().contains(words));
        one.unwrap_or_else(|| panic!("{check}, {words}: {said}"))["problem"] == true
    };
    assert!(
        found("memory", "VMs may take 16 TiB")
            && found("peer", &gone)
            && !found("records", "the caches hold")
    );
    found("peer", &format!("{} takes large packets", cluster.address(2)));
    found("system-disk", "an fsync in");

    let text = std::fs::read_to_string(&file).unwrap();
    let report: Value = serde_json::from_str(&text).unwrap();
    assert!(report["node"]["name"] == "n1" && each(&report["status"]["nodes"]).count() == 2);
    for secret in [&join, &api, config()["secret"].as_str().unwrap()] {
        assert!(!text.contains(secret));
    }
    assert!(
        cluster
            .fails(1, &["doctor", "--report", &file])
            .contains("name a new file")
    );
}
