//! A certificate as one HTML page. The curves are plain SVG; the page has no script and loads nothing.

use super::certificate::{Certificate, Phase, Point};

const STYLE: &str = "body{font:15px/1.45 system-ui,sans-serif;max-width:60em;margin:2em auto;padding:0 1em;color:#1a1a1a}\
    h1{font-size:1.4em;overflow-wrap:anywhere}h2{font-size:1.1em;margin:1.6em 0 .3em}table{border-collapse:collapse}\
    td,th{padding:.25em 1.2em .25em 0;border-bottom:1px solid #ddd;text-align:left;vertical-align:top}\
    .numbers :is(td,th)+*{text-align:right}.Holds{color:#14692e}.Fails{color:#b3261e;font-weight:bold}.NotJudged{color:#8a5a00}\
    svg{width:100%;font-size:12px}polyline{fill:none;stroke-width:1.5}line{stroke:#ddd}line.step{stroke:#999;stroke-dasharray:3 3}";
/// The plot within a chart: left, top, width, height.
const PLOT: (f64, f64, f64, f64) = (70.0, 20.0, 820.0, 160.0);
const COLOURS: [&str; 3] = ["#0072b2", "#d55e00", "#777"];

/// A curve: its name, and its value at a point.
type Curve = (&'static str, fn(&Point) -> f64);

fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

/// A round step that divides a range into five parts at most.
fn step(range: f64) -> f64 {
    let power = 10f64.powf((range / 5.0).log10().floor());
    [1.0, 2.0, 5.0]
        .into_iter()
        .map(|factor| factor * power)
        .find(|step| range / step <= 5.0)
        .unwrap_or(10.0 * power)
}

fn chart(certificate: &Certificate, title: &str, curves: &[Curve], is_logarithmic: bool) -> String {
    let ((left, top, width, height), points) = (PLOT, &certificate.curve);
    let end = points
        .iter()
        .map(|point| point.at)
        .chain(certificate.steps.iter().map(|step| step.at))
        .fold(1.0, f64::max);
    let most = curves
        .iter()
        .flat_map(|(_, of)| points.iter().map(of))
        .fold(10.0, f64::max);
    let scale = |value: f64| {
        if is_logarithmic {
            value.max(1.0).log10()
        } else {
            value
        }
    };
    let ticks: Vec<f64> = match is_logarithmic {
        true => (0..=most.log10().ceil() as i32)
            .map(|power| 10f64.powi(power))
            .collect(),
        false => (0..=(most / step(most)).ceil() as u32)
            .map(|n| f64::from(n) * step(most))
            .collect(),
    };
    let highest = scale(ticks[ticks.len() - 1]);
    let (x, y) = (
        |at: f64| left + at / end * width,
        |value: f64| top + height - scale(value) / highest * height,
    );
    let (right, bottom) = (left + width, top + height);
    let mut parts = Vec::new();
    for tick in ticks {
        let (y, x) = (y(tick), left - 6.0);
        parts.push(format!(r#"<line x1="{left}" x2="{right}" y1="{y:.1}" y2="{y:.1}"/><text x="{x}" y="{y:.1}" dy="4" text-anchor="end">{tick}</text>"#));
    }
    for at in (0..=(end / step(end)) as u32).map(|n| f64::from(n) * step(end)) {
        parts.push(format!(
            r#"<text x="{:.1}" y="{}" text-anchor="middle">{} s</text>"#,
            x(at),
            bottom + 16.0,
            at as f32
        ));
    }
    let mut labelled = f64::MIN;
    for (number, mark) in (1..).zip(&certificate.steps) {
        let (x, what) = (x(mark.at), escape(&mark.what));
        parts.push(format!(r#"<line class="step" x1="{x:.1}" x2="{x:.1}" y1="{top}" y2="{bottom}"><title>{what}</title></line>"#));
        if x - labelled > 15.0 {
            parts.push(format!(
                r#"<text x="{x:.1}" y="{}" text-anchor="middle">{number}</text>"#,
                top - 5.0
            ));
            labelled = x;
        }
    }
    let mut legend = Vec::new();
    for ((name, of), colour) in curves.iter().zip(COLOURS) {
        // Without requests there is no latency, so its line has a gap.
        for run in points.split(|point| is_logarithmic && of(point) == 0.0) {
            let run: Vec<_> = run
                .iter()
                .map(|point| format!("{:.1},{:.1}", x(point.at), y(of(point))))
                .collect();
            parts.push(format!(
                r#"<polyline stroke="{colour}" points="{}"/>"#,
                run.join(" ")
            ));
        }
        legend.push(format!(r#"<span style="color:{colour}">{name}</span>"#));
    }
    format!(
        r#"<h2>{title}: {}</h2><svg viewBox="0 0 910 205" role="img" aria-label="{title}">{}</svg>"#,
        legend.join(", "),
        parts.concat()
    )
}

pub(super) fn render(certificate: &Certificate) -> String {
    const MIB: f64 = (1 << 20) as f64;
    let (title, summary, load) = (
        escape(&certificate.title),
        escape(&certificate.summary()),
        &certificate.load,
    );
    let row = |row: &super::certificate::Row| {
        format!(
            r#"<tr><th>{}<td class="{:?}">{}<td>{}"#,
            row.name,
            row.verdict,
            row.verdict.word().replace(' ', "&nbsp;"),
            escape(&row.text)
        )
    };
    let rows: String = certificate.rows.iter().map(row).collect();
    let phases: String = certificate
        .phases
        .iter()
        .map(|phase| format!("<tr><td>{}", phase.cells().join("<td>")))
        .collect();
    let steps: String = certificate
        .steps
        .iter()
        .map(|mark| format!("<li>{:.1} s: {}", mark.at, escape(&mark.what)))
        .collect();
    let disks: String = certificate
        .disks
        .iter()
        .map(|disk| format!("<li>{}", escape(disk)))
        .collect();
    let latencies: [Curve; 3] = [
        ("p50", |at| at.requests.p50_us),
        ("p99", |at| at.requests.p99_us),
        ("p99.9", |at| at.requests.p999_us),
    ];
    let bytes: [Curve; 2] = [
        ("left to copy", |at| at.bytes_to_copy as f64 / MIB),
        ("with one copy", |at| at.bytes_with_one_copy as f64 / MIB),
    ];
    let charts = [
        chart(
            certificate,
            "Requests a second",
            &[("answered", |at| at.requests.iops)],
            false,
        ),
        chart(certificate, "Latency, µs", &latencies, true),
        chart(certificate, "MiB", &bytes, false),
    ];
    format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\
         <title>{title}</title><style>{STYLE}</style>\n<h1>{title}</h1><p><b>{summary}</b>\n<p>Unibody {}, {}. {} requests a second, {}.\n\
         <table>{rows}</table>\n<h2>The load in each phase</h2><table class=\"numbers\"><tr><th>{}{phases}</table>\n{}\n\
         <h2>Steps</h2><ol>{steps}</ol>\n<h2>Disks</h2><ul>{disks}</ul></html>\n",
        certificate.version,
        certificate.date,
        load.rate,
        escape(&load.description),
        Phase::HEADINGS.join("<th>"),
        charts.join("\n"),
    )
}
