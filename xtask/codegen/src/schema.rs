//! Generates the schema: the methods of etcd's services, and the fields of their messages and of log entries.
//!
//! A field that the JSON gateway cannot convert is an error.

use std::collections::{BTreeMap, btree_map::Entry};
use std::fmt::Write;

use anyhow::{Context, Result, bail};
use protox::prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};

/// The full name of the message type that a log entry contains.
const ENTRY_TYPE: &str = ".etcdserverpb.InternalRaftRequest";

/// Every message and enum, keyed by full name. The name starts with a dot, as in a field's type name.
#[derive(Default)]
struct Types<'a> {
    messages: BTreeMap<String, &'a DescriptorProto>,
    enums: BTreeMap<String, &'a EnumDescriptorProto>,
}

/// Generates a Rust module with a table of all methods, and a table for each message and enum that they use.
pub fn generate(files: &FileDescriptorSet) -> Result<String> {
    let mut types = Types::default();
    for file in &files.file {
        let package = format!(".{}", file.package());
        types.add(&package, &file.message_type, &file.enum_type);
    }
    let mut methods = String::new();
    let mut pending = vec![ENTRY_TYPE.to_owned()];
    for file in &files.file {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let request = method.input_type();
                let response = method.output_type();
                let tables = format!("&{}, &{}", constant_name(request), constant_name(response));
                let is_streaming = method.client_streaming() || method.server_streaming();
                let streaming = if is_streaming { ".streaming()" } else { "" };
                let _ = writeln!(methods, "method({path:?}, {tables}){streaming},");
                pending.extend([request.to_owned(), response.to_owned()]);
            }
        }
    }
    let mut tables = BTreeMap::new();
    while let Some(name) = pending.pop() {
        if let Entry::Vacant(table) = tables.entry(constant_name(&name)) {
            table.insert(types.generate_table(&name, &mut pending)?);
        }
    }
    let tables: String = tables.into_values().collect();
    let entry = constant_name(ENTRY_TYPE);
    Ok(format!(
        "use crate::{{Enum, Kind, Message, Method, field, method}};\n\n\
         /// Every method of every service.\n\
         pub static METHODS: &[Method] = &[\n{methods}];\n\n\
         /// The request in a log entry.\n\
         pub static ENTRY: &Message = &{entry};\n{tables}"
    ))
}

impl<'a> Types<'a> {
    fn add(
        &mut self,
        scope: &str,
        messages: &'a [DescriptorProto],
        enums: &'a [EnumDescriptorProto],
    ) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message);
        }
        for enum_type in enums {
            self.enums
                .insert(format!("{scope}.{}", enum_type.name()), enum_type);
        }
    }

    /// Generates the table for a message or an enum, and adds the types of its fields to `pending`.
    fn generate_table(&self, name: &str, pending: &mut Vec<String>) -> Result<String> {
        let constant = constant_name(name);
        if let Some(enum_type) = self.enums.get(name) {
            let values = enum_type.value.iter();
            let values: String = values
                .map(|value| format!("({}, {:?}),", value.number(), value.name()))
                .collect();
            return Ok(format!("\nstatic {constant}: Enum = Enum(&[{values}]);\n"));
        }
        let message = self.messages.get(name);
        let message = message.with_context(|| format!("{name} is not defined"))?;
        let mut fields: Vec<_> = message.field.iter().collect();
        fields.sort_by_key(|field| field.number());
        let mut table = String::new();
        for field in fields {
            table += &field_entry(message, field).with_context(|| name.to_owned())?;
            if !field.type_name().is_empty() {
                pending.push(field.type_name().to_owned());
            }
        }
        Ok(format!(
            "\nstatic {constant}: Message = Message(&[{table}]);\n"
        ))
    }
}

/// Generates the entry for one field in a message's table.
fn field_entry(message: &DescriptorProto, field: &FieldDescriptorProto) -> Result<String> {
    let kind = match field.r#type() {
        Type::Bool => "Bool".to_owned(),
        Type::Int64 => "Int64".to_owned(),
        Type::Uint32 => "Uint32".to_owned(),
        Type::Uint64 => "Uint64".to_owned(),
        Type::String => "String".to_owned(),
        Type::Bytes if is_json_string(message, field) => "String".to_owned(),
        Type::Bytes => "Bytes".to_owned(),
        Type::Enum => format!("Enum(&{})", constant_name(field.type_name())),
        Type::Message => format!("Message(&{})", constant_name(field.type_name())),
        other => bail!("field {}: no JSON for {other:?}", field.name()),
    };
    let mut entry = format!(
        "field({}, {:?}, Kind::{kind})",
        field.number(),
        field.name()
    );
    if field.label() == Label::Repeated {
        entry += ".repeated()";
    }
    if let Some(index) = field.oneof_index {
        let group = message.oneof_decl.get(index as usize);
        let _ = write!(
            entry,
            ".one_of({:?})",
            group.map_or("", |group| group.name())
        );
    }
    Ok(entry + ",")
}

/// Whether this field is a string in etcd's JSON. This project's rpc.proto declares the strings in auth requests as
/// bytes; only permission keys are really bytes.
fn is_json_string(message: &DescriptorProto, field: &FieldDescriptorProto) -> bool {
    message.name().starts_with("Auth") && !["key", "range_end"].contains(&field.name())
}

/// The name of a type's table: `.etcdserverpb.RangeRequest` becomes `ETCDSERVERPB_RANGE_REQUEST`.
fn constant_name(full_name: &str) -> String {
    let mut constant = String::new();
    let mut previous = '.';
    for c in full_name.chars().skip(1) {
        if c == '.' || (c.is_uppercase() && previous.is_lowercase()) {
            constant.push('_');
        }
        if c != '.' {
            constant.extend(c.to_uppercase());
        }
        previous = c;
    }
    constant
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constant_name_converts_type_names_to_screaming_snake_case() {
        for (name, expected) in [
            (".etcdserverpb.HashKVRequest", "ETCDSERVERPB_HASH_KVREQUEST"),
            (".mvccpb.Event.EventType", "MVCCPB_EVENT_EVENT_TYPE"),
        ] {
            assert_eq!(constant_name(name), expected);
        }
    }
}
