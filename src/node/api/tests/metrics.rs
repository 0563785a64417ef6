//! The lists in `docs/reference/metrics.md`. They come from the string literals of the source code,
//! because no single response has all metrics: a node leaves out those whose value is unknown.

use itertools::Itertools;

use crate::api::fixtures::assert_reference;

/// One line for each metric. `name_of` gets a literal and the code before it.
fn list(source: &str, name_of: fn(&str, &str) -> Option<String>) -> String {
    let mut metrics: Vec<(String, Vec<&str>)> = Vec::new();
    let mut descriptions = Vec::new();
    for (code, literal) in source.split('"').tuples() {
        let is_word = literal.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        if literal.ends_with('.') {
            descriptions.push(literal.replace('\\', "").split_whitespace().join(" "));
        } else if let Some(name) = name_of(literal, code) {
            metrics.push((name, Vec::new()));
            metrics.dedup_by_key(|(name, _)| name.clone());
        } else if is_word && !["", "gauge", "counter"].contains(&literal) {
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
    let node = list(source, |literal, _| {
        let is_name = literal.starts_with("pg_replica_") || literal.starts_with("patroni_");
        is_name.then(|| literal.to_owned())
    });
    let source = include_str!("../../../router/shell/metrics.rs").split_once("fn text(").unwrap().1;
    let router = list(source.split_once("\n}\n").unwrap().0, |literal, code| {
        code.trim_end().ends_with('(').then(|| format!("pg_replica_router_{literal}"))
    });
    let text = format!("## Metrics of the node\n\n{node}\n\n## Metrics of the router\n\n{router}");
    assert_reference("metrics.md", &text);
}
