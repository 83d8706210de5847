//! A pure-Rust replacement for the `protobuf-build` crate, for use in `raft-proto`'s build script.
//!
//! The original crate runs `protoc`, but it rejects current `protoc` versions and bundles no binary for Apple silicon.
//! This crate implements only the methods that `raft-proto` 0.7 calls.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

use protobuf_codegen_pure::Codegen;

/// The function that generated code uses to read an enum. It silently substitutes the default for an unknown value.
const LENIENT_READER: &str = "::protobuf::rt::read_proto3_enum_with_unknown_fields_into";

/// A replacement that fails on unknown values, as raft-rs expects: an unknown `ConfChange` type must not be read as
/// `AddNode`.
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
    /// Creates a builder with no input files.
    pub fn new() -> Builder {
        Builder::default()
    }

    /// Sets the directory that contains the `.proto` files.
    pub fn search_dir_for_protos(&mut self, dir: &str) -> &mut Builder {
        self.sources = dir.into();
        self
    }

    /// Sets the directories that are searched for imports.
    pub fn includes(&mut self, dirs: &[String]) -> &mut Builder {
        self.includes = dirs.into();
        self
    }

    /// Does nothing, because the parser always includes Google's standard files and `rustproto.proto`.
    pub fn include_google_protos(&mut self) -> &mut Builder {
        self
    }

    /// Generates the code.
    ///
    /// # Panics
    ///
    /// Panics on any error, which fails the build script.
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
