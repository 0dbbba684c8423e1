//! What the pages of drills and benchmarks share. A page has no script and loads nothing.

const STYLE: &str = "body{font:15px/1.45 system-ui,sans-serif;max-width:60em;margin:2em auto;padding:0 1em;color:#1a1a1a}\
    h1{font-size:1.4em;overflow-wrap:anywhere}h2{font-size:1.1em;margin:1.6em 0 .3em}table{border-collapse:collapse}\
    td,th{padding:.25em 1.2em .25em 0;border-bottom:1px solid #ddd;text-align:left;vertical-align:top}\
    .numbers :is(td,th)+*{text-align:right}th{white-space:nowrap}td,li{overflow-wrap:anywhere}td[class]{white-space:nowrap}.Reported,small{color:#666}small{font-size:1em}\
    .Holds{color:#14692e}.Fails{color:#b3261e;font-weight:bold}.NotJudged{color:#8a5a00}\
    .bar{width:24em}.bar i{float:left;height:1.4em}\
    .compared td{white-space:nowrap}.compared i{display:block;height:.5em;margin-left:auto;background:#0072b2}.wide{overflow-x:auto}\
    svg{width:100%;font-size:12px}polyline{fill:none;stroke-width:1.5}line{stroke:#ddd}line.step{stroke:#999;stroke-dasharray:3 3}";

pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

/// A whole page. The title is text, and the body HTML.
pub(crate) fn page(title: &str, body: &str) -> String {
    let title = escape(title);
    format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\
         <title>{title}</title><style>{STYLE}</style>\n<h1>{title}</h1>{body}</html>\n"
    )
}
