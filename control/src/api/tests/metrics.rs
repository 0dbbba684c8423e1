//! Tests `/metrics` with a parser that is as strict as the format (version 0.0.4) allows.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::api::{metric_names, metrics};

/// Name and type of each metric that release 0.5.0 documents.
const RELEASED: &str = include_str!("released_metrics.txt");

/// The type of a metric, and its values by their labels.
#[derive(Debug, Default)]
struct Metric {
    kind: String,
    values: BTreeMap<Vec<(String, String)>, f64>,
}

fn is_name(text: &str) -> bool {
    let mut bytes = text.bytes();
    bytes
        .next()
        .is_some_and(|first| first.is_ascii_alphabetic() || first == b'_')
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// Parses `name="value",...}`. Returns the labels and the text after them.
fn parse_labels(mut text: &str) -> (Vec<(String, String)>, &str) {
    let mut labels = Vec::new();
    loop {
        let (name, rest) = text.split_once("=\"").unwrap();
        assert!(is_name(name), "label {name:?}");
        let (mut value, mut chars) = (String::new(), rest.char_indices());
        let end = loop {
            match chars.next().expect("a quote at the end of the label's value") {
                (at, '"') => break at + 1,
                (_, '\\') => value.push(match chars.next().unwrap().1 {
                    'n' => '\n',
                    escaped @ ('\\' | '"') => escaped,
                    other => panic!("\\{other} is not a valid escape"),
                }),
                (_, other) => value.push(other),
            }
        };
        labels.push((name.to_owned(), value));
        text = match rest[end..].strip_prefix(',') {
            Some(next) => next,
            None => {
                return (
                    labels,
                    rest[end..].strip_prefix('}').expect("a brace after the labels"),
                );
            }
        };
    }
}

/// Parses all metrics of a text. Panics where Prometheus would refuse or ignore a line.
fn parse(text: &str) -> BTreeMap<String, Metric> {
    assert!(text.ends_with('\n'));
    let mut metrics: BTreeMap<String, Metric> = BTreeMap::new();
    let (mut described, mut current) = (BTreeSet::new(), String::new());
    for line in text.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            let (name, help) = help.split_once(' ').unwrap();
            assert!(
                !help.is_empty() && help != "No description." && !help.contains('\\'),
                "{line}"
            );
            assert!(described.insert(name), "described twice: {line}");
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            let (name, kind) = kind.split_once(' ').unwrap();
            assert!(is_name(name) && described.contains(name), "{line}");
            assert!(
                ["counter", "gauge", "histogram"].contains(&kind),
                "a metric without a description: {line}"
            );
            let metric = Metric {
                kind: kind.into(),
                ..Metric::default()
            };
            assert!(metrics.insert(name.into(), metric).is_none(), "twice: {line}");
            current = name.into();
        } else {
            let end = line.find(['{', ' ']).unwrap();
            let (name, rest) = line.split_at(end);
            let endings: &[&str] = match &*metrics[&current].kind {
                "histogram" => &["_bucket", "_sum", "_count"],
                _ => &[""],
            };
            assert!(
                name.strip_prefix(&current)
                    .is_some_and(|end| endings.contains(&end)),
                "a value that does not follow the type of its metric: {line}"
            );
            let (labels, value) = match rest.strip_prefix('{') {
                Some(labels) => parse_labels(labels),
                None => (Vec::new(), rest),
            };
            let value: f64 = value.strip_prefix(' ').unwrap().parse().unwrap();
            let metric = metrics.entry(name.into()).or_default();
            assert!(metric.values.insert(labels, value).is_none(), "twice: {line}");
        }
    }
    metrics
}

#[test]
fn every_own_name_is_served() {
    let node = Node::start();
    node.post("/v1/volumes", json!({ "name": "v", "size": 8 << 20 }));
    node.wait("the volume is served", |status| {
        status["volumes"][0]["socket"].is_string()
    });
    let (status, text) = node.ask("GET", "/metrics", &node.token, None);
    assert_eq!(status, 200);
    let served = parse(&text);
    let volume = [("volume".to_owned(), "v".to_owned())];
    assert_eq!(
        served["unibody_volume_size_bytes"].values[&volume[..]],
        8_388_608.0
    );
    assert_eq!(served["unibody_raft_leads"].values[&[][..]], 1.0);

    // Two metrics are served only while a volume is being healed, or on nodes with fault injection.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut status = runtime.block_on(node.handle.status()).unwrap();
    status.volumes[0].heal_seconds = Some(5);
    status.volumes[0].regions_to_heal = 3;
    status.volumes[0].backlog = vec![unibody_client::backlog::BacklogStatus {
        work: "merge".into(),
        bytes: 7,
        seconds_left: 0,
        behind: true,
    }];
    let disk = &mut status.disks[0];
    disk.name = "a \"quoted\" \\ name\n".into();
    let mut counters: std::collections::BTreeMap<_, _> = disk.counters.iter().collect();
    counters.extend([
        ("faults_injected", 1),
        ("device_busy_us", 1_250_000),
        ("journal_size", 2),
    ]);
    disk.counters = counters
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect();
    disk.health = Some(unibody_client::status::DiskHealth {
        celsius: Some(61),
        wear_percent: Some(3),
        media_errors: Some(0),
        ..Default::default()
    });
    let labels = [
        ("disk".to_owned(), disk.name.clone()),
        ("uuid".to_owned(), disk.uuid.clone()),
    ];
    let served = parse(&metrics::text(
        &status,
        &[("m".into(), Default::default())].into(),
        &node.cluster.status(),
        0,
    ));
    for line in RELEASED.lines() {
        let (name, kind) = line.split_once(' ').unwrap();
        let metric = served.get(name).unwrap_or_else(|| panic!("{name} is not served"));
        assert_eq!(metric.kind, kind, "{name}");
    }
    for (name, value) in [
        ("disk_device_busy_seconds_total", 1.25),
        ("disk_journal_size_bytes", 8192.0),
        ("disk_faults_injected_total", 1.0),
    ] {
        assert_eq!(
            served[&format!("unibody_{name}")].values[&labels[..]],
            value,
            "{name}"
        );
    }
    let health = ["health_passed", "temperature_celsius"]
        .map(|name| served[&format!("unibody_disk_{name}")].values[&labels[..]]);
    assert_eq!(health, [0.0, 61.0]);
    assert!(
        !served.contains_key("unibody_disk_journal_size"),
        "each metric is served once"
    );
    let to_heal = served["unibody_volume_to_heal_bytes"].values[&volume[..]];
    assert_eq!(to_heal, f64::from(3 << 20));
    let merge = [volume[0].clone(), ("work".to_owned(), "merge".to_owned())];
    let backlog = ["bytes", "left_seconds", "behind"]
        .map(|name| served[&format!("unibody_volume_backlog_{name}")].values[&merge[..]]);
    assert_eq!(backlog, [7.0, 0.0, 1.0]);
}

#[test]
fn histograms_are_cumulative_and_links_have_their_counters() {
    use unibody_client::waits::{Latencies, NodeWaits};
    let latencies = Latencies {
        buckets: vec![1, 0, 2, 4],
        sum_us: 1_500_000,
    };
    let counters = crate::agent::link_counters(&[]);
    let served = parse(&metrics::requests(&NodeWaits {
        latencies: [("read".into(), latencies)].into(),
        links: [("n2".into(), counters)].into(),
        ..NodeWaits::default()
    }));
    let values = |name: &str| {
        let values = served[&format!("unibody_{name}")].values.iter();
        Vec::from_iter(values.map(|(labels, value)| (&*labels.last().unwrap().1, *value)))
    };
    let buckets = [("+Inf", 7.0), ("1e-06", 1.0), ("2e-06", 1.0), ("4e-06", 3.0)];
    assert_eq!(values("request_duration_seconds_bucket"), buckets);
    assert_eq!(values("request_duration_seconds_count"), [("read", 7.0)]);
    assert_eq!(values("request_duration_seconds_sum"), [("read", 1.5)]);
    assert_eq!(values("link_sent_bytes_total"), [("n2", 0.0)]);
    assert!(!served.contains_key("unibody_link_sent_bytes"));
}

#[test]
fn standard_names_follow_the_conventions_of_prometheus() {
    assert!(metric_names::METRICS.is_sorted_by_key(|metric| metric.0));
    let mut names = BTreeSet::new();
    for &(own_name, kind, help) in metric_names::METRICS {
        let (name, _) = metric_names::standard(own_name, kind);
        assert_eq!(
            name.ends_with("_total"),
            kind == metric_names::Kind::Counter,
            "{name}"
        );
        let abbreviated = ["_us", "_ms", "_mb", "_kib"];
        assert!(!abbreviated.iter().any(|unit| name.ends_with(unit)), "{name}");
        assert!(help.ends_with('.'), "{name}: {help}");
        assert!(names.insert(name.to_string()), "{name} is used twice");
        assert!(name == own_name || !metric_names::METRICS.iter().any(|other| other.0 == name));
    }
}

#[test]
fn the_shipped_rules_and_dashboard_use_metrics_that_exist() {
    use crate::api::metric_names::{METRICS, standard};
    let known: Vec<_> = METRICS
        .iter()
        .map(|(name, kind, _)| standard(name, *kind).0)
        .collect();
    for file in ["prometheus-rules.yml", "grafana-dashboard.json"] {
        let text = std::fs::read_to_string(format!(
            "{}/../tools/monitoring/{file}",
            env!("CARGO_MANIFEST_DIR")
        ))
        .unwrap();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let used: Vec<_> = words
            .filter_map(|word| word.strip_prefix("unibody_"))
            .map(|name| name.trim_end_matches("_bucket"))
            .collect();
        assert!(used.len() > 10, "{file}");
        assert_eq!(
            used.iter().find(|name| !known.iter().any(|known| known == *name)),
            None,
            "{file}"
        );
    }
}
