//! Tests of the metrics encoding and of `docs/reference/metrics.md`.
//!
//! The reference is generated from string literals in the source code. No single response contains
//! every metric, because metrics with unknown values are omitted.

use axum::body::to_bytes;
use axum::response::IntoResponse;
use itertools::Itertools;

use crate::api::MetricSet;
use crate::api::fixtures::assert_reference;

/// Lists the metrics that `source` exports, one per line.
fn list(source: &str) -> String {
    let mut metrics: Vec<(String, Vec<&str>)> = Vec::new();
    let mut descriptions = Vec::new();
    for (_code, literal) in source.split('"').tuples() {
        let is_word = literal.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        if literal.ends_with('.') {
            descriptions.push(literal.replace('\\', "").split_whitespace().join(" "));
        } else if literal.starts_with("pg_replica_") || literal.starts_with("patroni_") {
            metrics.push((literal.to_owned(), Vec::new()));
        } else if is_word && !["", "scope", "name"].contains(&literal) {
            metrics.last_mut().expect("a label follows its metric").1.push(literal);
        }
    }
    let lines = metrics.iter().zip_eq(descriptions).map(|((name, labels), description)| {
        format!("- `{name}{{{}}}`: {description}", labels.join(",")).replace("{}", "")
    });
    lines.format("\n").to_string()
}

#[test]
fn the_reference_lists_every_metric() {
    let source = include_str!("../pages/metrics.rs").split_once("impl MetricsPage").unwrap().1;
    let node = list(source);
    let source =
        include_str!("../../../router/shell/metrics.rs").split_once("fn collect(").unwrap().1;
    let router = list(source.split_once("\n}\n").unwrap().0);
    let text = format!("## Member metrics\n\n{node}\n\n## Router metrics\n\n{router}");
    assert_reference("metrics.md", &text);
}

#[tokio::test]
async fn series_are_grouped_by_metric_and_large_integers_have_no_exponent() {
    let mut metrics = MetricSet::with_common_labels(&[("scope", "main")]);
    metrics.gauge_series("size", "Size.", &[("disk", "wal")], 1_u64 << 50);
    metrics.counter("errors_total", "Errors.", 0);
    metrics.gauge_series("size", "Size.", &[("disk", "a\"b")], 0.25);
    let response = metrics.into_response();
    assert_eq!(response.headers()["content-type"], "text/plain; version=0.0.4; charset=utf-8");
    let expected = r#"# HELP size Size.
# TYPE size gauge
size{scope="main",disk="wal"} 1125899906842624
size{scope="main",disk="a\"b"} 0.25
# HELP errors_total Errors.
# TYPE errors_total counter
errors_total{scope="main"} 0
"#;
    assert_eq!(to_bytes(response.into_body(), usize::MAX).await.unwrap(), expected);
}
