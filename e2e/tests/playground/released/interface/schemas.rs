//! CRD fields, chart values, protobuf fields and documented names, from a source tree.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use curve_e2e::facts::Facts;
use curve_types::DURATION_PATTERN;
use prost_types::{DescriptorProto, EnumDescriptorProto};
use serde_json::Value;

/// Include directories and their files. The CSI protocol is maintained upstream.
const PROTOS: [(&str, &[&str]); 4] = [
    ("storage-engine/wire/proto", &["curve/transport.proto"]),
    (
        "storage-engine/api/proto",
        &["curve/mds.proto", "curve/agent.proto", "curve/fs.proto", "curve/claims.proto"],
    ),
    ("storage-engine/mds/proto", &["log.proto"]),
    ("storage-engine/metaserver/proto", &["record.proto"]),
];
/// The JSON schema keywords that determine the accepted values and the default.
const CONSTRAINTS: [&str; 7] =
    ["type", "default", "required", "minimum", "maximum", "pattern", "maxLength"];
/// Released constraints of durations. A field with `DURATION_PATTERN` and a greater length accepts
/// all that they did.
const NARROWER_DURATIONS: [&str; 3] =
    [r#"pattern: "^[1-9][0-9]*[smh]$""#, r#"pattern: "^[1-9][0-9]*[smhd]$""#, "maxLength: 10"];

fn yaml(path: &Path) -> Result<Value> {
    let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    serde_yaml::from_str(&text).with_context(|| format!("parse {}", path.display()))
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub fn crds(source: &Path) -> Result<Facts> {
    let mut facts = Facts::default();
    for file in fs::read_dir(source.join("crds"))? {
        let crd = yaml(&file?.path())?;
        let (spec, name) = (&crd["spec"], crd["metadata"]["name"].as_str().context("a name")?);
        facts.add(format!("{name} kind: {} {}", spec["names"]["kind"], spec["scope"]));
        items(&spec["names"]["shortNames"])
            .for_each(|short| facts.add(format!("{name} short name: {short}")));
        for version in items(&spec["versions"]).filter(|version| version["served"] == true) {
            let path = format!("{}/{}", spec["names"]["kind"], version["name"]).replace('"', "");
            add_schema(&mut facts, &path, &version["schema"]["openAPIV3Schema"]);
        }
    }
    Ok(facts)
}

fn add_schema(facts: &mut Facts, path: &str, schema: &Value) {
    let is_input = !path.contains(".status");
    for keyword in CONSTRAINTS {
        match &schema[keyword] {
            // Records the empty list, so that adding the first required field fails the comparison.
            Value::Null
                if keyword == "required" && is_input && schema["properties"].is_object() =>
            {
                facts.add(format!("{path} required: []"));
                // It also accepts all that it would if a field were required, so a field may become
                // optional.
                for (name, _) in schema["properties"].as_object().into_iter().flatten() {
                    facts.add(format!("{path} required: [{name:?}]"));
                }
            }
            // An object's default consists of those of its fields, and new fields may be added.
            Value::Null | Value::Object(_) => {}
            value if is_input || keyword == "type" => {
                facts.add(format!("{path} {keyword}: {value}"))
            }
            _ => {}
        }
    }
    if schema["pattern"] == DURATION_PATTERN && schema["maxLength"] == 32 {
        NARROWER_DURATIONS.iter().for_each(|constraint| facts.add(format!("{path} {constraint}")));
    }
    items(&schema["enum"]).for_each(|value| facts.add(format!("{path} value: {value}")));
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        facts.add(format!("{path}.{name} exists"));
        add_schema(facts, &format!("{path}.{name}"), field);
    }
    for (keyword, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
        if schema[keyword].is_object() {
            add_schema(facts, &format!("{path}{suffix}"), &schema[keyword]);
        }
    }
}

pub fn chart_values(source: &Path) -> Result<Facts> {
    let (mut facts, chart) = (Facts::default(), source.join("charts/curve"));
    add_defaults(&mut facts, "values", &yaml(&chart.join("values.yaml"))?);
    let schema = yaml(&chart.join("values.schema.json"))?;
    add_schema(&mut facts, "values", &schema);
    for (name, definition) in schema["definitions"].as_object().into_iter().flatten() {
        add_schema(&mut facts, &format!("definitions.{name}"), definition);
    }
    Ok(facts)
}

fn add_defaults(facts: &mut Facts, path: &str, value: &Value) {
    match value {
        Value::Object(fields) => {
            fields
                .iter()
                .for_each(|(key, field)| add_defaults(facts, &format!("{path}.{key}"), field));
        }
        // The versions of sidecars and resource requests may change.
        _ if path.contains(".resources")
            || value.as_str().is_some_and(|text| text.contains(":v")) => {}
        value => facts.add(format!("{path} default: {value}")),
    }
}

/// Metrics with their types and labels, StorageClass parameters and mount options. Other tests
/// check these pages against the programs, also for those that run only on Kubernetes.
pub fn reference(source: &Path) -> Result<Facts> {
    let mut facts = Facts::default();
    let quoted = |cell: &str| Vec::from_iter(cell.split('`').skip(1).step_by(2).map(str::to_owned));
    for page in ["metrics", "storage-classes"] {
        let text = fs::read_to_string(source.join(format!("docs/reference/{page}.md")))?;
        for row in text.lines().filter(|line| line.starts_with("| `")) {
            let cells: Vec<&str> = row.split('|').skip(1).map(str::trim).collect();
            for name in quoted(cells[0]) {
                facts.add(format!("{page} {name}"));
                if page == "metrics" {
                    facts.add(format!("{page} {name} type {}", cells[1]));
                    for label in quoted(cells[2]) {
                        facts.add(format!("{page} {name} label {label}"));
                    }
                }
            }
        }
    }
    Ok(facts)
}

pub fn protobuf(source: &Path) -> Result<Facts> {
    let mut facts = Facts::default();
    let includes = PROTOS.map(|(directory, _)| source.join(directory));
    let files = PROTOS.iter().flat_map(|(_, files)| files.iter());
    for file in protox::compile(files, includes)?.file {
        let package = file.package();
        file.message_type.iter().for_each(|message| add_message(&mut facts, package, message));
        file.enum_type.iter().for_each(|values| add_enum(&mut facts, package, values));
        for service in &file.service {
            for method in &service.method {
                let (input, output) = (method.input_type(), method.output_type());
                let streams = [method.client_streaming(), method.server_streaming()];
                let [from, to] = streams.map(|is_stream| if is_stream { "stream " } else { "" });
                let name = format!("{package}.{}/{}", service.name(), method.name());
                facts.add(format!("rpc {name}({from}{input}) returns ({to}{output})"));
            }
        }
    }
    Ok(facts)
}

/// Current and released names of messages. Message names do not appear on the wire.
const RENAMED_MESSAGES: &[(&str, &str)] = &[
    ("ConfirmDropped", "SettleVoid"),
    ("DeviceInfo", "DeviceFacts"),
    ("Invalidation", "Dropped"),
    ("Mutation", "FileChange"),
    ("MutationReply", "FileAnswer"),
    ("Mutations", "FileChanges"),
    ("Orphan", "Unnamed"),
    ("OrphanFile", "UnnamedFile"),
    ("Query", "FileQuestion"),
    ("QueryReply", "FileFacts"),
    ("RecordLock", "Hold"),
    ("RecordLocks", "Holds"),
    ("SetAdminState", "SetDuty"),
    ("WriteBackProgress", "Told"),
    ("WriteBackTag", "Done"),
];

/// The current name of a message, and the current and released names of one of its fields.
const RENAMED_FIELDS: &[(&str, &str, &str)] = &[
    ("Command", "confirm_dropped", "settle_void"),
    ("Command", "set_admin_state", "set_duty"),
    ("FinishSplit", "child", "left"),
    ("Invalidation", "is_recall", "is_wanted"),
    ("Mutation", "batch", "all"),
    ("Mutation", "delete_orphans", "delete_unnamed"),
    ("Mutation", "keep_orphans", "keep_unnamed"),
    ("Mutation", "lock_records", "hold"),
    ("Mutation", "recall", "want"),
    ("Mutation", "release_records", "release"),
    ("Mutation", "remote_records", "borrowed"),
    ("Mutation", "request_id", "asked"),
    ("Mutation", "resolve_intent", "settle"),
    ("Mutation", "return_delegation", "give_back"),
    ("Mutation", "revoked_session", "silent"),
    ("Mutation", "write_back", "done"),
    ("MutationReply", "locked_by", "held_by"),
    ("MutationReply", "replies", "answers"),
    ("MutationReply", "request_id", "asked"),
    ("MutationReply", "to_compact", "crowded"),
    ("Mutations", "mutations", "changes"),
    ("Query", "all_garbage", "waiting"),
    ("Query", "cached_replies", "answered"),
    ("Query", "due_garbage", "garbage"),
    ("Query", "intents", "unfinished"),
    ("Query", "orphans", "unnamed"),
    ("Query", "orphans_among", "unnamed_of"),
    ("QueryReply", "cached_replies", "answered"),
    ("QueryReply", "invalidations", "dropped"),
    ("QueryReply", "last_sequence", "last_change"),
    ("QueryReply", "locked_by", "held_by"),
    ("QueryReply", "orphans", "unnamed"),
    ("RecordLocks", "locks", "holds"),
    ("RegisterDevice", "info", "facts"),
    ("RegisterResponse", "discarded", "void"),
    ("RenewLease", "acknowledged", "seen"),
    ("ReplicaReport", "children", "left"),
    ("SetAdminState", "admin_state", "duty"),
    ("StoredCopyset", "discarded", "void"),
    ("StoredDevice", "admin_state", "duty"),
    ("StoredDevice", "info", "facts"),
];

/// The dotted name that a message had in the release.
fn released_name(name: &str) -> String {
    let released =
        |part| RENAMED_MESSAGES.iter().find(|(now, _)| *now == part).map(|names| names.1);
    name.split('.').map(|part| released(part).unwrap_or(part)).collect::<Vec<_>>().join(".")
}

fn add_message(facts: &mut Facts, scope: &str, message: &DescriptorProto) {
    let name = released_name(&format!("{scope}.{}", message.name()));
    for field in &message.field {
        let kind = field.type_name.as_deref().map(released_name);
        let kind = kind.unwrap_or_else(|| format!("{:?}", field.r#type()));
        let in_oneof = if field.oneof_index.is_some() { " in oneof" } else { "" };
        let (number, label) = (field.number(), field.label());
        let renamed =
            RENAMED_FIELDS.iter().find(|it| (it.0, it.1) == (message.name(), field.name()));
        let field_name = renamed.map_or(field.name(), |it| it.2);
        facts.add(format!("{name} {number} = {field_name}: {label:?} {kind}{in_oneof}"));
    }
    message.nested_type.iter().for_each(|nested| add_message(facts, &name, nested));
    message.enum_type.iter().for_each(|values| add_enum(facts, &name, values));
}

fn add_enum(facts: &mut Facts, scope: &str, values: &EnumDescriptorProto) {
    for value in &values.value {
        facts.add(format!("{scope}.{} {} = {}", values.name(), value.number(), value.name()));
    }
}
