//! Collects the samples for one Prometheus scrape. Both the node and the router use this module.
//!
//! Only the data model and the text encoder of the `prometheus` crate are used. Its registry is
//! designed for long-lived instruments, whereas most of our values are computed at scrape time.
//! Metrics and labels are encoded in the order in which they were added, so the output is
//! deterministic.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use prometheus::TextEncoder;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};

use super::response::response;

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A list of (name, value) pairs.
type Labels<'a> = &'a [(&'a str, &'a str)];

/// A number or flag that can be exported as a sample.
pub trait SampleValue {
    /// Converts the value to Prometheus's only numeric type. Whole numbers are encoded without a
    /// decimal point or an exponent.
    fn to_f64(self) -> f64;
}

impl SampleValue for bool {
    fn to_f64(self) -> f64 {
        self.into()
    }
}

macro_rules! numeric_sample_values {
    ($($type:ty),*) => {$(
        impl SampleValue for $type {
            fn to_f64(self) -> f64 {
                self as f64
            }
        }
    )*};
}

numeric_sample_values!(f64, i32, i64, u32, u64, usize);

/// The response to a scrape. A metric without any samples is omitted.
#[derive(Debug, Default)]
pub struct MetricSet {
    common_labels: Vec<LabelPair>,
    families: Vec<MetricFamily>,
}

impl MetricSet {
    /// Creates an empty set that attaches `labels` to every sample.
    #[must_use]
    pub fn with_common_labels(labels: Labels<'_>) -> Self {
        Self { common_labels: labels.iter().map(label_pair).collect(), families: Vec::new() }
    }

    /// Adds a gauge that has a single series.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl SampleValue) {
        self.gauge_series(name, help, &[], value);
    }

    /// Adds a gauge, unless its value is unknown.
    pub fn optional_gauge(&mut self, name: &str, help: &str, value: Option<impl SampleValue>) {
        if let Some(value) = value {
            self.gauge(name, help, value);
        }
    }

    /// Adds a counter that has a single series.
    pub fn counter(&mut self, name: &str, help: &str, value: impl SampleValue) {
        self.counter_series(name, help, &[], value);
    }

    /// Adds a labeled series to a gauge.
    pub fn gauge_series(
        &mut self,
        name: &str,
        help: &str,
        labels: Labels<'_>,
        value: impl SampleValue,
    ) {
        let mut gauge = Gauge::default();
        gauge.set_value(value.to_f64());
        let mut series = self.series(labels);
        series.set_gauge(gauge);
        self.push(name, help, MetricType::GAUGE, series);
    }

    /// Adds a labeled series to a counter.
    pub fn counter_series(
        &mut self,
        name: &str,
        help: &str,
        labels: Labels<'_>,
        value: impl SampleValue,
    ) {
        let mut counter = Counter::default();
        counter.set_value(value.to_f64());
        let mut series = self.series(labels);
        series.set_counter(counter);
        self.push(name, help, MetricType::COUNTER, series);
    }

    fn series(&self, labels: Labels<'_>) -> Metric {
        let mut pairs = self.common_labels.clone();
        pairs.extend(labels.iter().map(label_pair));
        Metric::from_label(pairs)
    }

    fn push(&mut self, name: &str, help: &str, kind: MetricType, series: Metric) {
        if let Some(family) = self.families.iter_mut().find(|family| family.name() == name) {
            family.mut_metric().push(series);
            return;
        }
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        family.set_metric(vec![series]);
        self.families.push(family);
    }
}

fn label_pair(&(name, value): &(&str, &str)) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name(name.to_owned());
    pair.set_value(value.to_owned());
    pair
}

impl IntoResponse for MetricSet {
    fn into_response(self) -> Response {
        match TextEncoder::new().encode_to_string(&self.families) {
            Ok(text) => response(StatusCode::OK, CONTENT_TYPE, text.into_bytes()),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }
}
