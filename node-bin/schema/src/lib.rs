//! A part of the server `node-bin`: the fields and methods of etcd's messages, for the JSON gateway and the log.
//!
//! The tables are generated. Field names are those of the .proto files.

#![forbid(unsafe_code)]

pub mod generated;
pub mod text;

/// A message type with its fields by number.
#[derive(Debug)]
pub struct Message(pub &'static [Field]);

/// A field of a message.
#[derive(Clone, Copy, Debug)]
pub struct Field {
    /// Its number on the wire.
    pub number: u32,
    /// Its name.
    pub name: &'static str,
    /// Type of its value.
    pub kind: Kind,
    /// Whether it is repeated.
    pub is_repeated: bool,
    /// The `oneof` it belongs to.
    pub one_of: Option<&'static str>,
}

/// The type of a field, or of the elements of a list.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// `true` or `false`.
    Bool,
    /// A string of digits in JSON.
    Int64,
    /// A number in JSON.
    Uint32,
    /// A string of digits in JSON.
    Uint64,
    /// Text.
    String,
    /// Base64 in JSON.
    Bytes,
    /// A name in JSON.
    Enum(&'static Enum),
    /// An object in JSON.
    Message(&'static Message),
}

/// The numbers of an enum and their names.
#[derive(Debug)]
pub struct Enum(pub &'static [(i32, &'static str)]);

/// A method of a service.
#[derive(Debug)]
pub struct Method {
    /// Its gRPC path.
    pub path: &'static str,
    /// Whether requests or responses are streamed.
    pub is_streaming: bool,
    /// Type of its requests.
    pub request: &'static Message,
    /// Type of its responses.
    pub response: &'static Message,
}

/// A method whose requests and responses are not streamed.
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
    /// The same method with streams.
    pub const fn streaming(self) -> Method {
        Method {
            is_streaming: true,
            ..self
        }
    }
}

/// A field that is neither repeated nor part of a `oneof`.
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
    /// The same field as a list.
    pub const fn repeated(self) -> Field {
        Field {
            is_repeated: true,
            ..self
        }
    }

    /// The same field as part of a `oneof`.
    pub const fn one_of(self, group: &'static str) -> Field {
        Field {
            one_of: Some(group),
            ..self
        }
    }

    /// Whether `name` is the field's name in JSON: as in the .proto file or in lower camel case.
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
    /// The number of a value.
    pub fn number(&self, name: &str) -> Option<i32> {
        let value = self.0.iter().find(|(_, known)| *known == name);
        value.map(|(number, _)| *number)
    }

    /// The name of a value.
    pub fn name(&self, number: i32) -> Option<&'static str> {
        let value = self.0.iter().find(|(known, _)| *known == number);
        value.map(|(_, name)| *name)
    }
}
