//! One page about a run: the verdict, a timeline of faults and payments, and a table of the faults.

use std::{collections::BTreeMap, time::Duration};

use crate::chaos::{faults::Group, history::History};

/// In pixels.
const ROW: usize = 22;
const SECOND: f64 = 5.0;

const STYLE: &str = "
    body { font: 15px/1.4 system-ui, sans-serif; margin: 2em; color: #1c2321 }
    pre { white-space: pre-wrap; color: #b3261e }
    .timeline { display: flex; margin: 1em 0 }
    .names { flex: none; line-height: 22px; padding-right: 1em; text-align: right }
    .scroll { overflow-x: auto }
    text { font-size: 12px }
    line { stroke: #ddd }
    .survivable { fill: #e0a030; color: #9a6400 } .outage, .failed { fill: #b3261e; color: #b3261e }
    .succeeded { fill: #1f6f54; color: #1f6f54 } .restart { fill: #555 }
    td, th { padding: 2px 12px 2px 0; text-align: left }";

pub fn page(seed: u64, history: &History, violations: &[String]) -> String {
    let verdict = match violations {
        [] => "<p class=succeeded>The judge found no violation.</p>".to_owned(),
        _ => format!("<pre>{}</pre>", escape(&violations.join("\n\n"))),
    };
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><title>Chaos, seed {seed}</title><style>{STYLE}</style>
         <h1>Chaos, seed {seed}</h1>{verdict}<p>{}.</p>
         <p>Above: <span class=survivable>faults that payments must survive</span> and <span class=outage>outages</span>.
         Below: seconds in which a payment <span class=succeeded>succeeded</span>, or in which all
         <span class=failed>failed</span>.</p>{}{}",
        history.totals(),
        timeline(history),
        table(history)
    )
}

fn timeline(history: &History) -> String {
    let mut rows: Vec<(String, Vec<String>)> = Vec::new();
    for group in Group::ALL {
        let bars = history.strikes.iter().filter(|strike| strike.fault.group() == group).map(|strike| {
            let class = if strike.fault.is_survivable() { "survivable" } else { "outage" };
            bar(rows.len(), strike.time.start, strike.time.end - strike.time.start, class, &strike.fault.to_string())
        });
        rows.push((group.to_string(), bars.collect()));
    }
    let mark = Duration::from_millis(800);
    let restarts = history.restarts.iter().map(|(at, what)| bar(rows.len(), *at, mark, "restart", what));
    rows.push(("restarts".into(), restarts.collect()));
    for (from, to) in &history.lanes {
        let mut seconds: BTreeMap<u64, bool> = BTreeMap::new();
        for sent in history.sent.iter().filter(|sent| sent.from == *from && sent.to == *to) {
            *seconds.entry((sent.ended - history.began).as_secs()).or_default() |= sent.outcome.is_success();
        }
        let class = |succeeded| if succeeded { "succeeded" } else { "failed" };
        let bars = seconds.into_iter().map(|(at, ok)| bar(rows.len(), Duration::from_secs(at), mark, class(ok), ""));
        rows.push((format!("{from} → {to}"), bars.collect()));
    }
    let height = rows.len() * ROW;
    let minute = |minute: u64| {
        let x = (60 * minute) as f64 * SECOND;
        format!("<line x1={x} x2={x} y2={height} /><text x={x} y={}>{minute} min</text>", height + 14)
    };
    format!(
        "<div class=timeline><div class=names>{}</div><div class=scroll><svg width={:.0} height={}>{}{}</svg></div></div>",
        rows.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join("<br>"),
        (history.ended.as_secs_f64() + 10.0) * SECOND,
        height + ROW,
        (0..=history.ended.as_secs() / 60).map(minute).collect::<String>(),
        rows.iter().flat_map(|(_, bars)| bars).map(String::as_str).collect::<String>(),
    )
}

fn bar(row: usize, at: Duration, lasts: Duration, class: &str, title: &str) -> String {
    let (x, y, width) = (at.as_secs_f64() * SECOND, row * ROW + 4, (lasts.as_secs_f64() * SECOND).max(2.0));
    let title = if title.is_empty() { String::new() } else { format!("<title>{}</title>", escape(title)) };
    format!("<rect class={class} x={x:.0} y={y} width={width:.0} height={}>{title}</rect>", ROW - 8)
}

fn table(history: &History) -> String {
    let mut table = "<table><tr><th>at<th>fault<th>where<th>repaired after<th>longest pause of a lane".to_owned();
    for strike in &history.strikes {
        let pause = history.longest_pause(&strike.time).as_secs_f64();
        let (at, lasts) = (strike.time.start.as_secs(), (strike.time.end - strike.time.start).as_secs());
        let (fault, victims) = (strike.fault, escape(&strike.victims));
        table += &format!("<tr><td>{}:{:02}<td>{fault}<td>{victims}<td>{lasts} s<td>{pause:.1} s\n", at / 60, at % 60);
    }
    table + "</table>"
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
