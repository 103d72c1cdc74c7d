//! Formats metrics as OpenMetrics.

use super::{Kind, MetricInfo};

/// Value of a sample.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Value {
    Integer(u64),
    Real(f64),
}

pub(super) fn integer(number: impl Into<u64>) -> Option<Value> {
    Some(Value::Integer(number.into()))
}

#[expect(clippy::cast_precision_loss, reason = "exact for less than 285 years")]
pub(super) fn seconds(milliseconds: u64) -> Option<Value> {
    Some(Value::Real(milliseconds as f64 / 1e3))
}

/// The response, and the metrics in it.
#[derive(Debug, Default)]
pub(super) struct Response {
    pub(super) text: String,
    pub(super) metrics: Vec<MetricInfo>,
}

/// Objects of one type, for example all servers. With a thousand services, the response has 250,000
/// lines, so the labels of each object are formatted only once for all its metrics.
pub(super) struct Group<'a, T> {
    response: &'a mut Response,
    label_names: &'static [&'static str],
    labels: String,
    /// Each object, and the end of its labels in `labels`.
    objects: Vec<(T, usize)>,
}

impl Response {
    /// Adds a group of objects. Each one comes with the values of its labels.
    pub(super) fn group<'v, T, const N: usize>(
        &mut self,
        label_names: &'static [&'static str; N],
        objects: impl IntoIterator<Item = ([&'v str; N], T)>,
    ) -> Group<'_, T> {
        let mut labels = String::new();
        let objects = objects.into_iter().map(|(values, object)| {
            write_labels(&mut labels, label_names.iter().copied().zip(values));
            (object, labels.len())
        });
        Group {
            objects: objects.collect(),
            response: self,
            label_names,
            labels,
        }
    }

    /// Writes the header of a metric. The name of a counter's family has no `_total`.
    pub(super) fn write_head(&mut self, metric: MetricInfo) {
        let MetricInfo { name, help, .. } = metric;
        let (family, kind) = match metric.kind {
            Kind::Counter => (name.strip_suffix("_total").unwrap_or(name), "counter"),
            Kind::Gauge => (name, "gauge"),
            Kind::Histogram => (name, "histogram"),
        };
        let text = &mut self.text;
        text.extend(["# HELP ", family, " ", help, "\n"]);
        text.extend(["# TYPE ", family, " ", kind, "\n"]);
        self.metrics.push(metric);
    }

    /// Writes one line.
    pub(super) fn write_sample(&mut self, name: &str, labels: &str, value: Value) {
        let text = &mut self.text;
        text.extend([name, labels, " "]);
        match value {
            Value::Integer(number) => text.push_str(itoa::Buffer::new().format(number)),
            Value::Real(number) => text.push_str(dtoa::Buffer::new().format(number)),
        }
        text.push('\n');
    }
}

impl<T> Group<'_, T> {
    /// Writes a metric that only increases. Objects without a value are omitted.
    pub(super) fn counter(
        &mut self,
        name: &'static str,
        help: &'static str,
        value: impl Fn(&T) -> Option<Value>,
    ) {
        self.write(Kind::Counter, name, help, value);
    }

    /// Writes a metric that can increase and decrease. Objects without a value are omitted.
    pub(super) fn gauge(
        &mut self,
        name: &'static str,
        help: &'static str,
        value: impl Fn(&T) -> Option<Value>,
    ) {
        self.write(Kind::Gauge, name, help, value);
    }

    fn write(
        &mut self,
        kind: Kind,
        name: &'static str,
        help: &'static str,
        value: impl Fn(&T) -> Option<Value>,
    ) {
        self.response.write_head(MetricInfo {
            name,
            help,
            kind,
            labels: self.label_names,
        });
        let mut start = 0;
        for (object, end) in &self.objects {
            if let Some(value) = value(object) {
                let labels = &self.labels[start..*end];
                self.response.write_sample(name, labels, value);
            }
            start = *end;
        }
    }
}

/// Writes the labels as `{service="web",server="n1"}`, or nothing if there are none.
pub(super) fn write_labels<'a>(
    text: &mut String,
    labels: impl IntoIterator<Item = (&'a str, &'a str)>,
) {
    let mut separator = '{';
    for (name, value) in labels {
        text.push(separator);
        separator = ',';
        text.push_str(name);
        text.push_str("=\"");
        for character in value.chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                '"' => text.push_str("\\\""),
                '\n' => text.push_str("\\n"),
                other => text.push(other),
            }
        }
        text.push('"');
    }
    if separator == ',' {
        text.push('}');
    }
}
