//! The configurations that both servers are started with: command lines, environments and files as people and templates
//! write them.
//!
//! `{client}`, `{peer}` and `{metrics}` are placeholders for loopback URLs, and `{c}`, `{p}` and `{m}` for their ports.

mod files;
mod flags;
mod variables;

/// The encoding of a configuration file.
#[derive(Clone, Copy, Debug, Default)]
pub enum Encoding {
    #[default]
    Utf8,
    /// UTF-8 with a byte order mark and Windows line endings.
    Windows,
    /// UTF-16 with a byte order mark.
    Utf16 { big_endian: bool },
}

/// One configuration.
#[derive(Default)]
pub struct Case {
    /// The settings that this case adds to those of an ordinary member.
    pub name: String,
    /// Whether the data directory already contains a member.
    pub is_restart: bool,
    source: Source,
}

/// Where the settings come from.
#[derive(Default)]
enum Source {
    /// The base flags.
    #[default]
    Base,
    /// The base flags plus these.
    Flags(Vec<String>),
    /// Only these flags.
    OnlyFlags(Vec<String>),
    /// The base environment variables plus these.
    Variables(Vec<(String, String)>),
    /// The base configuration file plus these lines.
    File(String, Encoding),
    /// Only this file.
    OnlyFile(String),
}

/// The base settings of a single member.
const BASE_SETTINGS: [(&str, &str); 6] = [
    ("name", "n1"),
    ("data-dir", "data"),
    ("listen-client-urls", "{client}"),
    ("advertise-client-urls", "{client}"),
    ("listen-peer-urls", "{peer}"),
    ("initial-advertise-peer-urls", "{peer}"),
];

/// Every configuration.
pub fn all() -> Vec<Case> {
    let mut cases = flags::cases();
    cases.extend(variables::cases());
    cases.extend(files::cases());
    cases
}

impl Case {
    fn new(name: impl Into<String>, source: Source) -> Case {
        Case {
            name: name.into(),
            is_restart: false,
            source,
        }
    }

    /// The arguments of the server.
    pub fn arguments(&self, ports: &[u16]) -> Vec<String> {
        let base = BASE_SETTINGS.map(|(name, value)| format!("--{name}={value}"));
        let args = match &self.source {
            Source::Base => base.to_vec(),
            Source::Flags(flags) => [&base, flags.as_slice()].concat(),
            Source::OnlyFlags(flags) => flags.clone(),
            Source::Variables(_) => Vec::new(),
            Source::File(..) | Source::OnlyFile(_) => vec!["--config-file=etcd.conf.yml".into()],
        };
        args.iter()
            .map(|arg| fill_placeholders(arg, ports))
            .collect()
    }

    /// The environment of the server.
    pub fn env_vars(&self, ports: &[u16]) -> Vec<(String, String)> {
        let Source::Variables(extra) = &self.source else {
            return Vec::new();
        };
        let base = BASE_SETTINGS.map(|(name, value)| {
            let name = name.to_uppercase().replace('-', "_");
            (format!("ETCD_{name}"), value.to_owned())
        });
        let pairs = base.iter().chain(extra);
        pairs
            .map(|(name, value)| (name.clone(), fill_placeholders(value, ports)))
            .collect()
    }

    /// Names and contents of the files that the server reads.
    pub fn files(&self, ports: &[u16]) -> Vec<(&'static str, Vec<u8>)> {
        let (text, encoding) = match &self.source {
            Source::File(lines, encoding) => {
                let base = BASE_SETTINGS.map(|(name, value)| format!("{name}: {value}\n"));
                (
                    base.concat() + "initial-cluster: n1={peer}\n" + lines,
                    *encoding,
                )
            }
            Source::OnlyFile(text) => (text.clone(), Encoding::Utf8),
            _ => return Vec::new(),
        };
        let text = fill_placeholders(&text, ports);
        let bytes = match encoding {
            Encoding::Utf8 => text.into_bytes(),
            Encoding::Windows => format!("\u{feff}{text}").replace('\n', "\r\n").into_bytes(),
            Encoding::Utf16 { big_endian } => {
                let units = format!("\u{feff}{text}");
                let units = units.encode_utf16();
                let bytes = units.map(|unit| {
                    if big_endian {
                        unit.to_be_bytes()
                    } else {
                        unit.to_le_bytes()
                    }
                });
                bytes.flatten().collect()
            }
        };
        vec![("etcd.conf.yml", bytes)]
    }
}

fn fill_placeholders(text: &str, ports: &[u16]) -> String {
    let placeholders = [("{client}", "{c}"), ("{peer}", "{p}"), ("{metrics}", "{m}")];
    let mut text = text.to_owned();
    for ((url_placeholder, port_placeholder), port) in placeholders.iter().zip(ports) {
        text = text.replace(url_placeholder, &format!("http://127.0.0.1:{port}"));
        text = text.replace(port_placeholder, &port.to_string());
    }
    text
}

/// Splits a line into words at spaces outside of single quotes, as a shell does.
fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut is_quoted = false;
    for ch in line.chars() {
        match ch {
            '\'' => is_quoted = !is_quoted,
            ' ' if !is_quoted => words.push(std::mem::take(&mut word)),
            _ => word.push(ch),
        }
    }
    words.push(word);
    words
}
