//! HAProxy's output formats `typed` and `json`, in which each value has a type and tags.

use serde_json::{Value, json};

use super::{COLUMNS, Kind, Row};
use crate::printable;

/// A value of `show stat` or `show info`.
pub(super) struct Field {
    /// The position in HAProxy's list of all fields.
    pub(super) position: usize,
    pub(super) name: &'static str,
    /// The letters for origin, nature and scope, and the type: `MCP:u64`.
    pub(super) tags: &'static str,
    pub(super) value: String,
}

impl Field {
    /// Returns the end of a line of the format `typed`.
    pub(super) fn to_typed(&self) -> String {
        let (position, name, tags) = (self.position, self.name, self.tags);
        format!("{position}.{name}.1:{tags}:{}\n", self.value)
    }

    /// Adds the keys of the format `json` to `object`.
    pub(super) fn add_to_json(&self, mut object: Value) -> Value {
        let (letters, kind) = self.tags.split_once(':').unwrap_or_default();
        let word = |index: usize, words: &[&'static str]| {
            let letter = letters.get(index..=index).unwrap_or_default();
            words.iter().copied().find(|word| word.starts_with(letter))
        };
        let natures = [
            "Age", "Counter", "Duration", "Gauge", "Limit", "Max", "Name", "Output", "Rate",
        ];
        object["field"] = json!({ "pos": self.position, "name": self.name });
        object["processNum"] = 1.into();
        object["tags"] = json!({
            "origin": word(0, &["Config", "Key", "Metric", "Product", "Status"]),
            // The letter for an average is `a`.
            "nature": word(1, &natures).unwrap_or("Avg"),
            "scope": word(2, &["Process", "Service"]),
        });
        let number = self.value.parse::<u64>().ok().filter(|_| kind != "str");
        let value = number.map_or_else(|| self.value.as_str().into(), Value::from);
        object["value"] = json!({ "type": kind, "value": value });
        object
    }
}

impl Row {
    /// Returns a line for each cell that has a value.
    pub(super) fn to_typed(&self) -> String {
        let (kind, service, server) = (&self.kind_name()[..1], self.service_id, self.server_id);
        let line = |field: Field| format!("{kind}.{service}.{server}.{}", field.to_typed());
        self.fields().map(line).collect()
    }

    /// Returns an array with an object for each cell that has a value.
    pub(super) fn to_json(&self) -> Value {
        let keys = json!({
            "objType": self.kind_name(), "proxyId": self.service_id, "id": self.server_id,
        });
        let fields = self.fields();
        fields
            .map(|field| field.add_to_json(keys.clone()))
            .collect()
    }

    const fn kind_name(&self) -> &'static str {
        match self.kind {
            Kind::Frontend => "Frontend",
            Kind::Backend => "Backend",
            Kind::Server => "Server",
        }
    }

    fn fields(&self) -> impl Iterator<Item = Field> {
        let cells = self.cells.iter().filter(|(_, value)| !value.is_empty());
        cells.filter_map(|(name, value)| {
            Some(Field {
                position: COLUMNS.iter().position(|(column, _)| column == name)?,
                name,
                tags: column_tags(name),
                value: printable(value),
            })
        })
    }
}

/// Returns the tags that HAProxy 2.6 prints for a column.
fn column_tags(name: &str) -> &'static str {
    match name {
        "pxname" | "svname" => "KNS:str",
        "qcur" | "scur" => "MGP:u32",
        "qmax" | "smax" | "rate_max" => "MMP:u32",
        "slim" => "CLP:u32",
        "status" => "SGP:str",
        "weight" | "throttle" | "qtime" | "ctime" | "rtime" | "ttime" => "MaP:u32",
        "act" | "bck" => "SGP:u32",
        "lastchg" => "MAP:u32",
        "pid" => "KGP:u32",
        "iid" | "sid" => "KGS:u32",
        "type" => "CGS:u32",
        "rate" | "req_rate" => "MRP:u32",
        "check_status" | "last_chk" | "last_agt" => "MOP:str",
        "check_duration" => "MDP:u64",
        "addr" | "mode" | "algo" => "CGS:str",
        _ => "MCP:u64",
    }
}
