//! Runs the same command lines with the `etcdctl` of etcd and of node-bin, in every output format, and compares stdout
//! and exit status.
//!
//! Each tool gets its own new member with the same name, addresses and cluster token. Ids and revisions are therefore
//! the same, and the outputs must be identical byte for byte.

use std::{
    fs,
    io::{self, Write},
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail};

use crate::{cluster::Cluster, etcdctl::normalize, go_etcd::GoEtcd, workspace};

use CompareMode::{Bytes, Shape, Status, Words};

/// What must be equal.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CompareMode {
    /// The output and the exit status.
    Bytes,
    /// Like `Bytes`, but ignoring ids and numbers, which are random or are durations.
    Shape,
    /// Like `Shape`, but ignoring word order, because the order of members depends on their ids.
    Words,
    /// The exit status.
    Status,
}

/// A command's arguments and its stdin.
type CommandLine = (&'static str, &'static str);

const NO_TABLE: &str = "simple fields json protobuf";
const ALL_FORMATS: &str = "simple fields json protobuf table";
const NO_FIELDS: &str = "simple json protobuf";
const NO_PROTOBUF: &str = "simple fields json table";
const SIMPLE: &str = "simple";
/// For a member list with a learner, which etcdctl 3.6 does not mark in its hexadecimal JSON.
const JSON_WITHOUT_HEX: &str = "json";
/// The id of the lease in the command lines, which etcdctl cannot choose.
const LEASE: &str = "1234abcd";

/// The command lines, and what each reads from stdin. A format that a command does not support is tried only if the
/// command succeeds and changes nothing, because etcd's tool notices the problem only after sending the request.
#[rustfmt::skip]
const COMMAND_LINES: &[(CompareMode, &str, &[CommandLine])] = &[
    (Bytes, NO_TABLE, &[
        ("put fruit/apple red", ""),
        ("put --prev-kv fruit/apple green", ""),
        ("put fruit/banana", "yellow\n"),
        ("put --prev-kv --ignore-value fruit/banana", ""),
        ("put quoted '\t\"a\u{e9}\u{1f34e}\u{1}\u{a0}'", ""),
        ("put -- dash -1", ""),
        ("put --lease=1234abcd fruit/cherry black", ""),
        ("del --prev-kv fruit/apple", ""),
        ("del fruit/none", ""),
        ("txn", "value(\"fruit/banana\") = \"yellow\\n\"\n\nput fruit/date 'light brown'\nget fruit/ --prefix\ndel dash --prev-kv\n\nget quoted\n\n"),
        ("txn", "mod(\"fruit/banana\") = \"0\"\nlease(\"fruit/cherry\") = \"1234abcd\"\n\n\nget fruit/date\nget fruit/none\n\n"),
        ("txn -i", "\n\n\n"),
        ("watch --rev=2 fruit/apple -- false", ""),
        ("watch --rev=3 --prev-kv --prefix fruit/ -- false", ""),
        ("alarm list", ""),
        ("lease list", ""),
        ("lease keep-alive --once 1234abcd", ""),
        ("role add gardener", ""),
        ("role grant-permission gardener read fruit/ --prefix", ""),
        ("role grant-permission gardener write a z", ""),
        ("role grant-permission gardener readwrite shed", ""),
        ("role grant-permission gardener readwrite y --from-key", ""),
        ("role get gardener", ""),
        ("role list", ""),
        ("role revoke-permission gardener a z", ""),
        ("role revoke-permission gardener y --from-key", ""),
        ("role delete gardener", ""),
        ("role add gardener", ""),
        ("user add ann:old", ""),
        ("user add bob --no-password", ""),
        ("user passwd ann --interactive=false", "new\n"),
        ("user grant-role ann gardener", ""),
        ("user revoke-role ann gardener", ""),
        ("user delete ann", ""),
    ]),
    (Shape, "simple fields json", &[
        ("lease grant 100", ""),
        ("lease timetolive 1234abcd", ""),
        ("lease timetolive 1234abcd --keys", ""),
        ("lease timetolive 77 --keys", ""),
    ]),
    (Bytes, "protobuf", &[("lease grant 100", ""), ("lease timetolive 1234abcd", "")]),
    (Bytes, ALL_FORMATS, &[
        ("get fruit/apple", ""),
        ("get fruit/ --prefix", ""),
        ("get fruit/ --prefix --keys-only --limit=1", ""),
        ("get fruit/b fruit/d --order=DESCEND", ""),
        ("get \"\" --from-key --sort-by=MODIFY", ""),
        ("get quoted --rev=8", ""),
        ("get fruit/ --prefix --min-create-rev=5 --max-mod-rev=30 --consistency=s", ""),
        ("ge quot", ""),
        ("member list", ""),
        ("endpoint hashkv", ""),
        ("endpoint hashkv --cluster --rev=5", ""),
        ("auth status", ""),
        ("user list", ""),
        ("user get bob", ""),
        ("compaction 4", ""),
        ("version", ""),
        ("version x", ""),
    ]),
    (Bytes, NO_FIELDS, &[
        ("get fruit/ --prefix --count-only", ""),
        ("get fruit/ --prefix --print-value-only", ""),
        ("get quoted --rev=2", ""),
        ("user get bob --detail", ""),
        ("user get nobody", ""),
        ("move-leader 1", ""),
    ]),
    (Shape, NO_PROTOBUF, &[("endpoint health", ""), ("endpoint health --cluster", ""), ("endpoint status", "")]),
    (Shape, SIMPLE, &[("defrag", ""), ("defrag --cluster", ""), ("snapshot save saved.db", "")]),
    (Shape, NO_FIELDS, &[
        ("downgrade validate 3.5", ""),
        ("downgrade cancel", ""),
    ]),
    (Bytes, SIMPLE, &[
        ("lock mutex echo held", ""),
        ("lock mutex -- sh -c \"exit 7\"", ""),
        ("lease revoke 1234abcd", ""),
        ("lease revoke 1234abcd", ""),
        ("lease keep-alive --once 1234abcd", ""),
        ("lease keep-alive 1234abcd", ""),
        ("alarm disarm", ""),
        ("user add root:toor", ""),
        ("auth enable", ""),
        ("--user=root:toor user add eve --new-user-password=e", ""),
        ("get fruit/banana", ""),
        ("--user root:wrong get fruit/banana", ""),
        ("--user root:toor get fruit/banana", ""),
        ("--user=root --password=toor auth disable", ""),
        ("--user root:toor get fruit/banana", ""),
    ]),
    (Bytes, SIMPLE, &[
        ("get", ""),
        ("get a b --prefix", ""),
        ("get a --prefix --from-key", ""),
        ("get a --keys-only --count-only", ""),
        ("get a --order=x", ""),
        ("get a --sort-by=x", ""),
        ("get a --consistency=x", ""),
        ("get a -w x", ""),
        ("get a --rev=999", ""),
        ("put", ""),
        ("put a", ""),
        ("put a b --lease=x", ""),
        ("put a b --lease=77", ""),
        ("put --ignore-value a b", ""),
        ("del", ""),
        ("del a b c", ""),
        ("txn x", ""),
        ("txn", ""),
        ("txn", "foo(\"a\") = \"1\"\n\n\n\n"),
        ("txn", "\nfoo a\n\n\n"),
        ("watch -i", "foo\nwatch\n"),
        ("compaction", ""),
        ("compaction x", ""),
        ("compaction 999", ""),
        ("lease grant", ""),
        ("lease grant x", ""),
        ("lease revoke x", ""),
        ("lock", ""),
        ("elect a", ""),
        ("elect a b -l", ""),
        ("member add", ""),
        ("member add a", ""),
        ("member remove", ""),
        ("member remove x", ""),
        ("member remove 77", ""),
        ("member promote 77", ""),
        ("member update 77", ""),
        ("move-leader", ""),
        ("move-leader x", ""),
        ("snapshot save", ""),
        ("downgrade validate", ""),
        ("downgrade validate 9.9", ""),
        ("role get nobody", ""),
        ("role grant-permission a b", ""),
        ("role grant-permission gardener x a", ""),
        ("user add", ""),
        ("user add :x", ""),
        ("user grant-role bob", ""),
        ("auth enable x", ""),
        ("--cert= get a", ""),
        ("--endpoints=127.0.0.1:1 --command-timeout=300ms get a", ""),
        ("--endpoints=127.0.0.1:1 --command-timeout=300ms endpoint health", ""),
        ("--endpoints=127.0.0.1:1 --command-timeout=300ms endpoint status", ""),
    ]),
    // The output of these may be a help text, so compare only the exit status.
    (Status, SIMPLE, &[
        ("get a --nonsense", ""), ("nonsense", ""), ("get a --limit=x", ""), ("get -h", ""), ("snapshot", ""),
        ("help --endpoints=:::", ""), ("completion x", ""),
    ]),
    (Words, "simple json", &[("member add n1 --learner --peer-urls=http://127.0.0.1:1", "")]),
    (Words, SIMPLE, &[("member list", "")]),
    (Words, JSON_WITHOUT_HEX, &[("member list", "")]),
];

/// The output and exit status of a command line.
pub struct CommandOutput {
    pub line: String,
    pub mode: CompareMode,
    status: Option<i32>,
    output: Vec<u8>,
}

/// Compares node-bin's `etcdctl` with etcd's.
pub fn compare_formats(server: &Path, node_bin_etcdctl: &Path, etcd: &GoEtcd) -> Result<()> {
    let mut cluster = Cluster::new(&[server], super::FLAGS)?;
    let etcd_outputs = record_outputs(&mut cluster, &etcd.etcdctl)?;
    let node_bin_outputs = record_outputs(&mut cluster, node_bin_etcdctl)?;
    compare("etcdctl", &node_bin_outputs, &etcd_outputs, etcd)
}

/// Compares the outputs of both tools.
pub fn compare(
    tool: &str,
    node_bin_outputs: &[CommandOutput],
    etcd_outputs: &[CommandOutput],
    etcd: &GoEtcd,
) -> Result<()> {
    let differences = node_bin_outputs
        .iter()
        .zip(etcd_outputs)
        .filter(|(node_bin, etcd)| {
            let is_same = match node_bin.mode {
                Bytes => node_bin.output == etcd.output,
                Shape => mask_numbers(&node_bin.output) == mask_numbers(&etcd.output),
                Words => sorted_words(&node_bin.output) == sorted_words(&etcd.output),
                Status => true,
            };
            node_bin.status != etcd.status || !is_same
        });
    let differences = differences.map(|(node_bin, etcd)| {
        let [node_bin_text, etcd_text] = [node_bin, etcd].map(|result| {
            let output = result.output.escape_ascii();
            format!("status {:?}, {output}", result.status)
        });
        format!(
            "{}\n  ours: {node_bin_text}\n  Go's: {etcd_text}",
            node_bin.line
        )
    });
    let differences: Vec<String> = differences.collect();
    if differences.is_empty() {
        let count = node_bin_outputs.len();
        let version = &etcd.version;
        println!("{count} command lines print the same with our {tool} and that of Go {version}");
        return Ok(());
    }
    let count = differences.len();
    let lines = differences.join("\n");
    bail!("{count} command lines differ:\n{lines}")
}

/// Runs all command lines against a new member.
fn record_outputs(cluster: &mut Cluster, etcdctl: &Path) -> Result<Vec<CommandOutput>> {
    let member = &mut cluster.members[0];
    member.kill();
    // The directory does not exist before the first start.
    let _ = fs::remove_dir_all(&member.data_dir);
    let endpoint = member.client_url.clone();
    let dir = member.log_path.with_extension("files");
    workspace::create_dir(&dir)?;
    cluster.start_all()?;
    let id = i64::from_str_radix(LEASE, 16).unwrap_or_default();
    let lease = format!(r#"{{"TTL":1000,"ID":{id}}}"#);
    let grant = format!("{endpoint}/v3/lease/grant");
    workspace::output_of(workspace::new_command("curl").args(["-sf", &grant, "-d", &lease]))?;
    let mut outputs = Vec::new();
    for (mode, formats, lines) in COMMAND_LINES {
        for ((line, input), format) in lines
            .iter()
            .flat_map(|line| formats.split(' ').map(move |format| (line, format)))
        {
            // `--hex` does not affect errors or plain lines.
            let hex: &[&str] = match *formats {
                SIMPLE | JSON_WITHOUT_HEX => &[""],
                _ => &["", "--hex "],
            };
            for hex in hex {
                let line = format!("-w {format} {hex}{line}");
                outputs.push(run(etcdctl, &dir, &endpoint, *mode, line, input)?);
            }
        }
    }
    Ok(outputs)
}

/// Runs a command line in a directory.
pub fn run(
    tool: &Path,
    dir: &Path,
    endpoint: &str,
    mode: CompareMode,
    line: String,
    input: &str,
) -> Result<CommandOutput> {
    let mut command = workspace::new_command("sh");
    command
        .args(["-c", &format!("exec \"$0\" {line}")])
        .arg(tool);
    command.env("ETCDCTL_ENDPOINTS", endpoint).current_dir(dir);
    let (status, output) = run_with_stdin(&mut command, input)
        .with_context(|| format!("`{} {line}`", tool.display()))?;
    Ok(CommandOutput {
        line,
        mode,
        status,
        output,
    })
}

fn run_with_stdin(command: &mut Command, input: &str) -> io::Result<(Option<i32>, Vec<u8>)> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = command.spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // A command that does not read stdin may already have exited.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    Ok((output.status.code(), output.stdout))
}

/// Returns the output with ids and numbers masked.
fn mask_numbers(output: &[u8]) -> String {
    let text = normalize(&String::from_utf8_lossy(output));
    let mut shape = String::new();
    for c in text.chars() {
        match c {
            '0'..='9' | '.' if shape.ends_with('#') => {}
            '0'..='9' => shape.push('#'),
            // Durations have different units, and columns different widths.
            'µ' | 'm' if shape.ends_with('#') => {}
            ' ' | '-' if shape.ends_with(c) => {}
            _ => shape.push(c),
        }
    }
    shape
}

/// Returns the words of the masked output, sorted.
fn sorted_words(output: &[u8]) -> Vec<String> {
    let shape = mask_numbers(output);
    let words = shape.split(|c: char| !c.is_alphanumeric());
    let mut words: Vec<String> = words.map(Into::into).collect();
    words.sort();
    words
}
