//! Tests how the kit summarizes, compares and draws results.

use kit::report::{
    Comparison, Figures, Format, Machine, Runs, Spread, Unit, VALUE,
    plot::{Plot, Scale, Series},
    ratio_chart,
};
use serde_json::{Value, json};

const REQUESTS: Unit = Unit::Rate("requests/s");
const TIMED_OUT: &str = "did not end in time";

/// `None` stands for a run that has failed.
fn runs(candidate: &str, values: &[Option<f64>]) -> Runs {
    let mut runs = Runs::new(candidate);
    for value in values {
        runs.add_round(match value {
            Some(value) => Ok(Figures::from([(VALUE.to_owned(), *value)])),
            None => Err(TIMED_OUT.to_owned()),
        });
    }
    runs
}

fn median_ratio(runs: &Runs, base: &Runs) -> Option<f64> {
    Some(runs.ratio_to(base, VALUE)?.median)
}

fn comparison(unit: Unit, candidates: Vec<Runs>) -> Comparison {
    Comparison {
        workload: "pipelined_64",
        about: "a test",
        unit,
        per: "request",
        candidates,
    }
}

/// Two candidates have results, one has failed, and one does not take part.
fn mixed_comparison() -> Comparison {
    let candidates = vec![
        runs("nodosum", &[Some(30.0)]),
        runs("quinn", &[Some(10.0)]),
        runs("s2n_quic", &[None]),
        Runs::unsupported("udp", "it has \"no\" handshake"),
    ];
    comparison(REQUESTS, candidates)
}

#[test]
fn a_spread_has_the_median_and_the_range() {
    let odd = Spread::of(vec![3.0, 1.0, 2.0]).unwrap();
    assert_eq!(odd.to_string(), "2.00 (1.00..3.00)");
    assert_eq!(Spread::of(vec![4.0, 1.0]).unwrap().median, 2.5);
    assert_eq!(Spread::of(vec![120.0]).unwrap().to_string(), "120");
    assert_eq!(Spread::of(Vec::new()), None);
}

#[test]
fn ratios_are_taken_within_a_round() {
    // In the second round, both nodosum and quinn are twice as fast. So the ratio must still be 2.
    let ours = runs("nodosum", &[Some(20.0), Some(40.0)]);
    let base = runs("quinn", &[Some(10.0), Some(20.0)]);
    assert_eq!(median_ratio(&ours, &base), Some(2.0));

    // A round does not count if one of the two runs failed.
    let ours = runs("nodosum", &[None, Some(40.0)]);
    assert_eq!(median_ratio(&ours, &base), Some(2.0));
    let base = runs("quinn", &[Some(1.0), None]);
    assert_eq!(median_ratio(&ours, &base), None);
}

#[test]
fn every_candidate_has_its_line_and_says_why_it_cannot() {
    let all = mixed_comparison();

    let lines: Vec<Value> = all
        .render(Format::Json)
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(lines.len(), 4);
    assert_eq!(lines[0]["ratio_to"]["quinn"].as_f64(), Some(3.0));
    assert_eq!(lines[0]["median"].as_f64(), Some(30.0));
    assert_eq!(lines[0]["runs"], json!(1));
    assert_eq!(lines[2]["median"], Value::Null);
    assert_eq!(lines[2]["failures"], json!([TIMED_OUT]));
    assert_eq!(lines[3]["unsupported"], json!("it has \"no\" handshake"));

    let table = all.render(Format::Table);
    assert!(table.contains("udp: CANNOT: it has"), "{table}");
    assert!(table.contains("s2n_quic: A RUN FAILED: did not"), "{table}");
    assert!(all.render(Format::Markdown).contains("| nodosum | 30.0 |"));
}

#[test]
fn twice_as_good_is_half_of_what_should_be_little() {
    let ours = runs("nodosum", &[Some(5.0)]);
    let base = runs("quinn", &[Some(10.0)]);
    for (unit, expected) in [(REQUESTS, 0.5), (Unit::Seconds, 2.0)] {
        let all = comparison(unit, vec![ours.clone(), base.clone()]);
        assert_eq!(all.times_as_good(&ours, &base), Some(expected));
    }
}

#[test]
fn a_chart_has_a_bar_or_a_reason_for_every_candidate() {
    let svg = ratio_chart(&[mixed_comparison()], &Machine::detect()).svg();
    for text in [">3.00<", ">1.00<", ">failed<", ">cannot<", ">4x<", ">1/2<"] {
        assert!(svg.contains(text), "no {text} in\n{svg}");
    }
}

#[test]
fn a_plot_escapes_text_and_omits_points_that_its_scales_cannot_show() {
    let plot = Plot {
        file: "test",
        title: "a < b & c".to_owned(),
        x: ("nodes", Scale::Log),
        y: ("bytes", Scale::Linear),
        series: vec![Series {
            name: "sent".to_owned(),
            points: vec![(0.0, 1.0), (1.0, f64::NAN), (2.0, 1.0), (50.0, 2.9e6)],
        }],
    };

    let svg = plot.svg();
    assert!(svg.starts_with("<svg") && svg.ends_with("</svg>\n"));
    assert!(svg.contains(">a &lt; b &amp; c<"), "{svg}");
    assert!(svg.contains(">1.5M<"), "{svg}");
    // Two points have a mark, and so has the legend.
    assert_eq!(svg.matches("<circle").count(), 3, "{svg}");
}

#[test]
fn the_machine_is_described_with_what_a_benchmark_adds() {
    let machine = Machine::detect().with("tcp_congestion_control", "bbr");

    let line: Value = serde_json::from_str(&machine.render("paths", Format::Json)).unwrap();
    assert_eq!(line["bench"], "paths");
    assert!(line["machine"]["kernel"].is_string());
    assert_eq!(line["machine"]["tcp_congestion_control"], "bbr");

    let text = machine.render("paths", Format::Table);
    assert!(text.contains("; tcp congestion control bbr"), "{text}");
}
