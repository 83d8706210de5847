//! Replaces the crate `protobuf-build` in the build script of `raft-proto`, with a parser in Rust.
//!
//! The original runs `protoc`. It refuses current versions, and brings none for Apple silicon. This crate has only the
//! calls that `raft-proto` 0.7 makes.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use protobuf_codegen_pure::Codegen;

/// The function with which generated code reads an enum. It leaves the default in place of an unknown number.
const LENIENT_READER: &str = "::protobuf::rt::read_proto3_enum_with_unknown_fields_into";

/// Its replacement. raft-rs expects an error: an unknown type of `ConfChange` must not become `AddNode`.
const STRICT_READER: &str = "
fn read_known_enum<E: ::protobuf::ProtobufEnum>(
    wire_type: ::protobuf::wire_format::WireType,
    input: &mut ::protobuf::CodedInputStream<'_>,
    field: &mut E,
    _number: u32,
    _unknown: &mut ::protobuf::UnknownFields,
) -> ::protobuf::ProtobufResult<()> {
    match wire_type {
        ::protobuf::wire_format::WireTypeVarint => input.read_enum().map(|value| *field = value),
        other => Err(::protobuf::rt::unexpected_wire_type(other)),
    }
}
";

/// Generates `$OUT_DIR/protos/mod.rs`, with one module for each `.proto` file.
#[derive(Default)]
pub struct Builder {
    sources: PathBuf,
    includes: Vec<String>,
}

impl Builder {
    /// A builder without files.
    pub fn new() -> Builder {
        Builder::default()
    }

    /// Sets the folder with the `.proto` files.
    pub fn search_dir_for_protos(&mut self, dir: &str) -> &mut Builder {
        self.sources = dir.into();
        self
    }

    /// Sets the folders in which imports are found.
    pub fn includes(&mut self, dirs: &[String]) -> &mut Builder {
        self.includes = dirs.into();
        self
    }

    /// Changes nothing: the parser always has Google's files and `rustproto.proto`.
    pub fn include_google_protos(&mut self) -> &mut Builder {
        self
    }

    /// Writes the code.
    ///
    /// # Panics
    ///
    /// On any error, which fails the build script.
    pub fn generate(&self) {
        let out = env::var_os("OUT_DIR").expect("cargo sets OUT_DIR for build scripts");
        if let Err(error) = self.write(&Path::new(&out).join("protos")) {
            panic!("cannot compile {}: {error:?}", self.sources.display());
        }
    }

    fn write(&self, out: &Path) -> io::Result<()> {
        fs::create_dir_all(out)?;
        let mut index = String::from(STRICT_READER);
        for entry in fs::read_dir(&self.sources)? {
            let source = entry?.path();
            let mut codegen = Codegen::new();
            codegen.includes(&self.includes).input(&source);
            codegen.out_dir(out).run()?;

            let name = source.file_stem().unwrap_or_default().display();
            let module = out.join(format!("{name}.rs"));
            let code = fs::read_to_string(&module)?;
            let code = code.replace(LENIENT_READER, "super::read_known_enum");
            fs::write(module, code)?;
            index += &format!("pub mod {name};\n");
        }
        fs::write(out.join("mod.rs"), index)
    }
}
