//! Descriptors for etcd's protobuf messages and RPC methods, which the `node-bin` server uses for its JSON gateway and
//! for logging.
//!
//! The tables are generated, and use the field names from the .proto files.

#![forbid(unsafe_code)]

pub mod generated;
pub mod text;

/// A message type, described by its fields in field-number order.
#[derive(Debug)]
pub struct Message(pub &'static [Field]);

/// A field of a message.
#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// The field number.
    pub number: u32,
    /// The field name.
    pub name: &'static str,
    /// The field's type.
    pub kind: Kind,
    /// Whether the field is repeated.
    pub is_repeated: bool,
    /// The `oneof` that the field belongs to, if any.
    pub one_of: Option<&'static str>,
}

/// The type of a field or, for a repeated field, of its elements.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// `true` or `false`.
    Bool,
    /// A signed 64-bit integer, represented in JSON as a decimal string.
    Int64,
    /// An unsigned 32-bit integer, represented in JSON as a number.
    Uint32,
    /// An unsigned 64-bit integer, represented in JSON as a decimal string.
    Uint64,
    /// A string.
    String,
    /// Bytes, represented in JSON as a base64 string.
    Bytes,
    /// An enum, represented in JSON by the name of its value.
    Enum(&'static Enum),
    /// A nested message, represented in JSON as an object.
    Message(&'static Message),
}

/// An enum type, described by the numbers and names of its values.
#[derive(Debug)]
pub struct Enum(pub &'static [(i32, &'static str)]);

/// An RPC method.
#[derive(Debug)]
pub struct Method {
    /// The gRPC method path.
    pub path: &'static str,
    /// Whether requests or responses are streamed.
    pub is_streaming: bool,
    /// The request type.
    pub request: &'static Message,
    /// The response type.
    pub response: &'static Message,
}

/// Describes a unary method.
pub const fn method(
    path: &'static str,
    request: &'static Message,
    response: &'static Message,
) -> Method {
    Method {
        path,
        is_streaming: false,
        request,
        response,
    }
}

impl Method {
    /// Marks the method as streaming.
    pub const fn streaming(self) -> Method {
        Method {
            is_streaming: true,
            ..self
        }
    }
}

/// Describes a field that is neither repeated nor part of a `oneof`.
pub const fn field(number: u32, name: &'static str, kind: Kind) -> Field {
    Field {
        number,
        name,
        kind,
        is_repeated: false,
        one_of: None,
    }
}

impl Field {
    /// Marks the field as repeated.
    pub const fn repeated(self) -> Field {
        Field {
            is_repeated: true,
            ..self
        }
    }

    /// Marks the field as part of a `oneof`.
    pub const fn one_of(self, group: &'static str) -> Field {
        Field {
            one_of: Some(group),
            ..self
        }
    }

    /// Whether `name` refers to this field in JSON, which accepts both the .proto name and its lower camel case form.
    pub fn is_called(&self, name: &str) -> bool {
        self.name == name || (self.name.contains('_') && camel_case(self.name).eq(name.chars()))
    }
}

fn camel_case(name: &str) -> impl Iterator<Item = char> {
    let mut after_underscore = false;
    name.chars().filter_map(move |letter| {
        let starts_word = std::mem::replace(&mut after_underscore, letter == '_');
        match letter {
            '_' => None,
            _ if starts_word => Some(letter.to_ascii_uppercase()),
            _ => Some(letter),
        }
    })
}

impl Enum {
    /// Looks up a value's number by name.
    pub fn number(&self, name: &str) -> Option<i32> {
        let value = self.0.iter().find(|(_, value_name)| *value_name == name);
        value.map(|(number, _)| *number)
    }

    /// Looks up a value's name by number.
    pub fn name(&self, number: i32) -> Option<&'static str> {
        let value = self
            .0
            .iter()
            .find(|(value_number, _)| *value_number == number);
        value.map(|(_, name)| *name)
    }
}
