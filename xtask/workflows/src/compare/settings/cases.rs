//! The configurations that both servers get: command lines, environments and files as people and templates write them.
//!
//! `{client}`, `{peer}` and `{metrics}` stand for URLs on loopback, `{c}`, `{p}` and `{m}` for their ports.

mod files;
mod flags;
mod variables;

/// How a file is stored.
#[derive(Clone, Copy, Debug, Default)]
pub enum Encoding {
    #[default]
    Utf8,
    /// UTF-8 with a byte order mark and Windows' line ends.
    Windows,
    /// UTF-16 with a byte order mark.
    Utf16 { big_endian: bool },
}

/// One configuration.
#[derive(Default)]
pub struct Case {
    /// The settings that this case adds to those of an ordinary member.
    pub name: String,
    /// Whether the data directory has a member already.
    pub restarts: bool,
    source: Source,
}

/// Where the settings come from.
#[derive(Default)]
enum Source {
    /// The usual flags.
    #[default]
    Usual,
    /// The usual flags and these.
    Flags(Vec<String>),
    /// Only these flags.
    OnlyFlags(Vec<String>),
    /// The usual variables and these.
    Variables(Vec<(String, String)>),
    /// The usual file with these lines.
    File(String, Encoding),
    /// Only this file.
    OnlyFile(String),
}

/// The usual settings of one member.
const USUAL: [(&str, &str); 6] = [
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
            restarts: false,
            source,
        }
    }

    /// The arguments of the server.
    pub fn arguments(&self, ports: &[u16]) -> Vec<String> {
        let usual = USUAL.map(|(name, value)| format!("--{name}={value}"));
        let words = match &self.source {
            Source::Usual => usual.to_vec(),
            Source::Flags(words) => [&usual, words.as_slice()].concat(),
            Source::OnlyFlags(words) => words.clone(),
            Source::Variables(_) => Vec::new(),
            Source::File(..) | Source::OnlyFile(_) => vec!["--config-file=etcd.conf.yml".into()],
        };
        words.iter().map(|word| fill(word, ports)).collect()
    }

    /// The environment of the server.
    pub fn variables(&self, ports: &[u16]) -> Vec<(String, String)> {
        let Source::Variables(more) = &self.source else {
            return Vec::new();
        };
        let usual = USUAL.map(|(name, value)| {
            let name = name.to_uppercase().replace('-', "_");
            (format!("ETCD_{name}"), value.to_owned())
        });
        let pairs = usual.iter().chain(more);
        pairs
            .map(|(name, value)| (name.clone(), fill(value, ports)))
            .collect()
    }

    /// Names and contents of the files that the server reads.
    pub fn files(&self, ports: &[u16]) -> Vec<(&'static str, Vec<u8>)> {
        let (text, encoding) = match &self.source {
            Source::File(lines, encoding) => {
                let usual = USUAL.map(|(name, value)| format!("{name}: {value}\n"));
                (
                    usual.concat() + "initial-cluster: n1={peer}\n" + lines,
                    *encoding,
                )
            }
            Source::OnlyFile(text) => (text.clone(), Encoding::Utf8),
            _ => return Vec::new(),
        };
        let text = fill(&text, ports);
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

fn fill(text: &str, ports: &[u16]) -> String {
    let names = [("{client}", "{c}"), ("{peer}", "{p}"), ("{metrics}", "{m}")];
    let mut text = text.to_owned();
    for ((url, number), port) in names.iter().zip(ports) {
        text = text.replace(url, &format!("http://127.0.0.1:{port}"));
        text = text.replace(number, &port.to_string());
    }
    text
}

/// Splits a line into words at spaces outside of single quotes, as a shell does.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut is_quoted = false;
    for letter in line.chars() {
        match letter {
            '\'' => is_quoted = !is_quoted,
            ' ' if !is_quoted => words.push(std::mem::take(&mut word)),
            _ => word.push(letter),
        }
    }
    words.push(word);
    words
}
