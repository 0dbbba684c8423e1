//! A certificate as one HTML page. The curves are plain SVG.

use unibody_client::text::size;

use super::certificate::{Certificate, DiskShare, Phase, Point, Verdict};
use crate::html::{escape, page};

/// The plot within a chart: left, top, width, height.
const PLOT: (f64, f64, f64, f64) = (70.0, 22.0, 820.0, 160.0);
/// The room that the number of a step needs.
const LABEL_WIDTH: f64 = 26.0;
const COLOURS: [&str; 3] = ["#0072b2", "#d55e00", "#777"];

/// A curve: its name, and its value at a point.
type Curve = (&'static str, fn(&Point) -> f64);

/// A round step that divides a range into so many parts at most.
fn step(range: f64, parts: f64) -> f64 {
    let power = 10f64.powf((range / parts).log10().floor());
    [1.0, 2.0, 5.0]
        .into_iter()
        .map(|factor| factor * power)
        .find(|step| range / step <= parts)
        .unwrap_or(10.0 * power)
}

/// A power of ten of microseconds, in its own unit.
fn time(us: f64) -> String {
    match us {
        1e6.. => format!("{} s", us / 1e6),
        1e3.. => format!("{} ms", us / 1e3),
        _ => format!("{us} µs"),
    }
}

/// The labels of steps at these places. Steps that are close share one, such as `4–5`.
fn step_labels(places: &[f64]) -> Vec<(f64, String)> {
    let (mut labels, mut first) = (Vec::new(), 1);
    for close in places.chunk_by(|left, right| right - left < LABEL_WIDTH) {
        let last = first + close.len() - 1;
        let text = if first == last {
            first.to_string()
        } else {
            format!("{first}–{last}")
        };
        labels.push((close[0].midpoint(close[close.len() - 1]), text));
        first = last + 1;
    }
    labels
}

/// Latencies get a logarithmic axis. A chart in which all is zero is left out.
fn chart(certificate: &Certificate, title: &str, curves: &[Curve], is_logarithmic: bool) -> String {
    let ((left, top, width, height), points) = (PLOT, &certificate.curve);
    let end = points
        .iter()
        .map(|point| point.at)
        .chain(certificate.steps.iter().map(|step| step.at))
        .fold(1.0, f64::max);
    let values = curves.iter().flat_map(|(_, of)| points.iter().map(of));
    let Some(least) = values.clone().filter(|&value| value > 0.0).reduce(f64::min) else {
        return String::new();
    };
    let most = values.fold(10.0, f64::max);
    let scale = |value: f64| {
        if is_logarithmic {
            value.max(1.0).log10()
        } else {
            value
        }
    };
    let ticks: Vec<f64> = match is_logarithmic {
        true => (scale(least) as i32..=scale(most) as i32 + 1)
            .map(|power| 10f64.powi(power))
            .collect(),
        false => (0..=(most / step(most, 5.0)).ceil() as u32)
            .map(|n| f64::from(n) * step(most, 5.0))
            .collect(),
    };
    let (lowest, highest) = (scale(ticks[0]), scale(ticks[ticks.len() - 1]));
    let (x, y) = (
        |at: f64| left + at / end * width,
        |value: f64| top + height - (scale(value) - lowest) / (highest - lowest) * height,
    );
    let (right, bottom) = (left + width, top + height);
    let mut parts = Vec::new();
    for tick in ticks {
        let (y, x) = (y(tick), left - 6.0);
        let tick = if is_logarithmic {
            time(tick)
        } else {
            tick.to_string()
        };
        parts.push(format!(r#"<line x1="{left}" x2="{right}" y1="{y:.1}" y2="{y:.1}"/><text x="{x}" y="{y:.1}" dy="4" text-anchor="end">{tick}</text>"#));
    }
    for at in (0..=(end / step(end, 12.0)) as u32).map(|n| f64::from(n) * step(end, 12.0)) {
        parts.push(format!(
            r#"<text x="{:.1}" y="{}" text-anchor="middle">{} s</text>"#,
            x(at),
            bottom + 16.0,
            at as f32
        ));
    }
    for mark in &certificate.steps {
        let (x, what) = (x(mark.at), escape(&mark.what));
        parts.push(format!(r#"<line class="step" x1="{x:.1}" x2="{x:.1}" y1="{top}" y2="{bottom}"><title>{what}</title></line>"#));
    }
    let places: Vec<_> = certificate.steps.iter().map(|mark| x(mark.at)).collect();
    for (x, label) in step_labels(&places) {
        parts.push(format!(
            r#"<text x="{x:.1}" y="{}" text-anchor="middle">{label}</text>"#,
            top - 8.0
        ));
    }
    let (mut legend, mut lines) = (Vec::new(), Vec::new());
    for ((name, of), colour) in curves.iter().zip(COLOURS) {
        // Without requests there is no latency, so its line has a gap.
        for run in points.split(|point| is_logarithmic && of(point) == 0.0) {
            let run: Vec<_> = run
                .iter()
                .map(|point| format!("{:.1},{:.1}", x(point.at), y(of(point))))
                .collect();
            if !run.is_empty() {
                lines.push(format!(
                    r#"<polyline stroke="{colour}" points="{}"/>"#,
                    run.join(" ")
                ));
            }
        }
        legend.push(format!(r#"<span style="color:{colour}">{name}</span>"#));
    }
    // The first curve lies on top.
    parts.extend(lines.into_iter().rev());
    format!(
        r#"<h2>{title}: {}</h2><svg viewBox="0 0 910 205" role="img" aria-label="{title}">{}</svg>"#,
        legend.join(", "),
        parts.concat()
    )
}

/// One bar for each disk: what it has read for the rebuild, and what it has written.
fn bars(certificate: &Certificate) -> String {
    let Some(most) = certificate.largest_share() else {
        return String::new();
    };
    let bar = |share: &DiskShare| {
        let parts = [share.read, share.written]
            .into_iter()
            .zip(COLOURS)
            .map(|(bytes, colour)| {
                let width = bytes as f64 * 100.0 / most as f64;
                format!(r#"<i style="width:{width:.1}%;background:{colour}"></i>"#)
            });
        let (disk, read, written) = (escape(&share.disk), size(share.read), size(share.written));
        format!(
            r#"<tr><td>{disk}<td class="bar">{}<td class>{read}<td class>{written}"#,
            String::from_iter(parts)
        )
    };
    format!(
        r#"<h2>The rebuild on each disk</h2><table class="numbers"><tr><th>disk<th><th style="color:{}">read<th style="color:{}">written{}</table>"#,
        COLOURS[0],
        COLOURS[1],
        String::from_iter(certificate.shares.iter().map(bar))
    )
}

/// A certificate as an HTML page.
pub fn render(certificate: &Certificate) -> String {
    const MIB: f64 = (1 << 20) as f64;
    let (summary, load) = (escape(&certificate.summary()), &certificate.load);
    let row = |row: &super::certificate::Row| {
        format!(
            r#"<tr><th>{}<td class="{:?}">{}<td>{}"#,
            escape(&row.name),
            row.verdict,
            row.verdict.word(),
            escape(&row.text)
        )
    };
    let verdict = match certificate.status() {
        0 => Verdict::Holds,
        1 => Verdict::Fails,
        _ => Verdict::NotJudged,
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
        .map(|mark| format!("<li><small>at {:.1} s</small> {}", mark.at, escape(&mark.what)))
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
        chart(certificate, "Latency", &latencies, true),
        chart(certificate, "MiB", &bytes, false),
    ];
    let body = format!(
        "<p class=\"{verdict:?}\"><b>{summary}</b>\n<p>Unibody {}, {}. {} requests a second, {}.\n\
         <table>{rows}</table>\n{}\n<h2>The load in each phase</h2><table class=\"numbers\"><tr><th>{}{phases}</table>\n\
         <p><small>Latency counts from when a request was due. The numbers above the curves are the steps below.</small>\n{}\n\
         <h2>Steps</h2><ol>{steps}</ol>\n<h2>Disks</h2><ul>{disks}</ul>",
        certificate.version,
        certificate.date.replacen('T', " ", 1),
        load.rate,
        escape(&load.description),
        bars(certificate) + &certificate.comparison.html(),
        Phase::HEADINGS.join("<th>"),
        charts.join("\n"),
    );
    page(&certificate.title, &body)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drill::certificate::Requests;

    #[test]
    fn every_step_has_a_label() {
        let labels = step_labels(&[100.0, 200.0, 200.0, 210.0, 300.0]);
        assert_eq!(
            labels,
            [(100.0, "1".into()), (205.0, "2–4".into()), (300.0, "5".into())]
        );
    }

    #[test]
    fn the_axis_spans_the_latencies_and_empty_charts_are_left_out() {
        let point = |(at, p50_us)| Point {
            at,
            requests: Requests {
                iops: 1.0,
                p50_us,
                ..Requests::default()
            },
            bytes_with_one_copy: 0,
            bytes_to_copy: 0,
        };
        let mut certificate = Certificate::default();
        certificate.curve = [(1.0, 300.0), (2.0, 0.0), (3.0, 2e6)].map(point).into();
        let page = render(&certificate);
        let has =
            ["10 µs", "100 µs", "1 ms", "10 s", "100 s"].map(|label| page.contains(&format!(">{label}<")));
        assert_eq!(has, [false, true, true, true, false], "{page}");
        assert_eq!(page.matches("<svg").count(), 2);
    }
}
