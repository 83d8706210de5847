//! Configuration files.

use super::{Case, Encoding, Source};

/// Lines appended to the base configuration file.
const EXTRA_LINES: &[&str] = &[
    "",
    // YAML syntax.
    "snapshot-count: 5000\n",
    "snapshot-count:\t5000\n",
    "snapshot-count: 5000\t# a comment\n",
    "snapshot-count : 5000\n",
    "snapshot-count:5000\n",
    "snapshot-count: 5000   \n\n\n",
    "  snapshot-count: 5000\n",
    "\tsnapshot-count: 5000\n",
    "snapshot-count: \"5000\"\n",
    "'snapshot-count': 5000\n",
    "snapshot-count: 5000\nsnapshot-count: 6000\n",
    "Snapshot-Count: 5000\n",
    "snapshot_count: 5000\n",
    "snapshot-count: !!int 5000\n",
    "snapshot-count: !!int \"5000\"\n",
    "snapshot-count: !!str 5000\n",
    "x: &x 5000\nsnapshot-count: *x\n",
    "x: &x {snapshot-count: 5000}\n<<: *x\n",
    "snapshot-count: 5000\n---\nsnapshot-count: 6000\n",
    "snapshot-count: 5000\n...\n",
    "snapshot-count: 5000 6000\n",
    "snapshot-count:\n  5000\n",
    "5: x\ntrue: x\n1.5: x\n",
    "null: x\n",
    "[a]: x\n",
    "initial-cluster-token: >\n  my\n  token\n",
    "initial-cluster-token: |\n  my token\n",
    "initial-cluster-token: a #b\n",
    "initial-cluster-token: a: b\n",
    "initial-cluster-token: @x\n",
    "initial-cluster-token: %x\n",
    "initial-cluster-token: “x”\n",
    "initial-cluster-token: 'x\n",
    "initial-cluster-token: 2026-12-22\n",
    "initial-cluster-token: 5\n",
    "initial-cluster-token: true\n",
    "initial-cluster-token: ~\n",
    "initial-cluster-token: ''\n",
    "initial-cluster-token: \"a\\tb\"\n",
    "initial-cluster-token: \u{a0}x\n",
    "snapshot-count:\u{a0}5000\n",
    "\u{c}snapshot-count: 5000\n",
    // Numbers.
    "snapshot-count: 0x10\n",
    "snapshot-count: 010\n",
    "snapshot-count: 0o10\n",
    "snapshot-count: 0b11\n",
    "snapshot-count: 09\n",
    "snapshot-count: 1_000\n",
    "snapshot-count: 1e4\n",
    "snapshot-count: 1.0\n",
    "snapshot-count: 1.5\n",
    "snapshot-count: +5\n",
    "snapshot-count: -5\n",
    "snapshot-count: 10,000\n",
    "snapshot-count: .inf\n",
    "snapshot-count: 1:30\n",
    "snapshot-count: 18446744073709551615\n",
    "snapshot-count: 18446744073709551616\n",
    "quota-backend-bytes: 8.589934592e+09\n",
    "quota-backend-bytes: 8589934592.0\n",
    "quota-backend-bytes: 8_589_934_592\n",
    "quota-backend-bytes: 8GB\n",
    "quota-backend-bytes: -1\n",
    "quota-backend-bytes: 1e30\n",
    "max-concurrent-streams: 4294967296\n",
    // Other types.
    "pre-vote: no\n",
    "pre-vote: off\n",
    "pre-vote: n\n",
    "pre-vote: False\n",
    "pre-vote: 0\n",
    "pre-vote: 'false'\n",
    "pre-vote:\n",
    "corrupt-check-time: 60000000000\n",
    "corrupt-check-time: 1m\n",
    "corrupt-check-time: 6e10\n",
    "corrupt-check-time: -5\n",
    "log-outputs: [stderr]\n",
    "log-outputs:\n- stderr\n",
    "log-outputs:\n  - stderr\n  - stdout\n",
    "log-outputs: stderr\n",
    "log-outputs: []\n",
    "log-outputs: ['']\n",
    "log-outputs: [5]\n",
    "log-outputs:\n",
    "cipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384]\n",
    "cipher-suites: TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\n",
    "auto-compaction-retention: 1\n",
    "auto-compaction-retention: \"1\"\n",
    "auto-compaction-retention: 8h\n",
    "auto-compaction-mode: periodic\nauto-compaction-retention: 0\n",
    "initial-cluster-state: existing\n",
    "initial-cluster-state: ''\n",
    "initial-cluster-state: New\n",
    "cors: '*'\nhost-whitelist: a,b\n",
    "cors: example.com\n",
    "cors: http://example.com:80\n",
    "listen-client-urls: {client}/\n",
    "listen-client-urls: [\"{client}\"]\n",
    "listen-client-urls: {client}, {metrics}\n",
    "listen-metrics-urls: {metrics}\n",
    "listen-metrics-urls: 127.0.0.1:{m}\n",
    "listen-client-http-urls: {metrics}\n",
    "advertise-client-urls:\n",
    "listen-client-urls: ''\nlisten-client-urls: {client}\n",
    "feature-gates: InitialCorruptCheck=true\n",
    "feature-gates: {InitialCorruptCheck: true}\n",
    "feature-gates: Nonsense=true\n",
    // Sections.
    "client-transport-security:\n  cert-file: missing.crt\n  key-file: missing.key\n",
    "client-transport-security:\n  client-cert-auth: true\n  trusted-ca-file: missing.crt\n",
    "client-transport-security:\n  auto-tls: true\npeer-transport-security:\n  auto-tls: true\n",
    "client-transport-security:\n",
    "client-transport-security: x\n",
    "client-transport-security: []\n",
    "client-transport-security:\n  unknown: 1\n  allowed-cn: [a]\n",
    "client-transport-security:\n  allowed-cn: a\n",
    "peer-transport-security: x\n",
    "peer-transport-security:\n",
    "peer-transport-security:\n  skip-client-san-verification: true\n",
    "peer-transport-security:\n  cert-file: missing.crt\n  key-file: missing.key\n",
    "peer-transport-security:\n  cert-file: 5\n",
    "socket-options:\n  reuse-port: true\n  reuse-address: true\n",
    "discovery-config:\n  token: t\n",
    "discovery-config:\n  client:\n    dial-timeout: 1000000000\n",
    // Ignored keys and legacy names.
    "discovery-fallback: proxy\nproxy: off\nenable-v2: true\nca-file: x\n",
    "discovery-token: t\ndiscovery-endpoints: x\n",
    "discovery:\ndiscovery-proxy:\ndiscovery-srv:\n",
    "discovery-proxy: http://127.0.0.1:1\n",
    "config-file: x\nversion: true\nv: 1\n",
    "version: 3\n",
    "raft-read-timeout: 1\n",
    "v2-deprecation: nonsense\n",
    "v2-deprecation: gone\n",
    "strict-reconfig-check: false\nenable-pprof: true\nlog-level: debug\nlogger: zap\nforce-new-cluster: false\n",
    "experimental-initial-corrupt-check: true\nexperimental-watch-progress-notify-interval: 5000000000\n",
    "experimental-initial-corrupt-check: true\nfeature-gates: InitialCorruptCheck=true\n",
    "experimental-initial-corrupt-check:\n",
    "experimental-snapshot-catch-up-entries: 100\n",
    "experimental-snapshot-catchup-entries: 100\n",
    "experimental-compact-hash-check-time: 0\n",
    "experimental-corrupt-check-time: 60000000000\ncorrupt-check-time: 60000000000\n",
    "enable-distributed-tracing: true\ndistributed-tracing-address: 127.0.0.1:{m}\n",
    "heartbeat-interval: 0\n",
    "heartbeat-interval: 300\n",
    "self-signed-cert-validity: 0\n",
    "log-rotation-config-json: '{\"maxsize\": 10, \"compress\": true}'\nenable-log-rotation: true\nlog-outputs: [etcd.log]\n",
    "log-rotation-config-json: {maxsize: 10}\n",
    "metrics: extensive\nmax-learners: 2\nwal-dir:\n",
    "name:\n",
    "name: 5\n",
];

/// Complete files.
const STANDALONE_FILES: &[(&str, &str)] = &[
    ("a list", "- name: n1\n"),
    ("a word", "name\n"),
    ("flags", "--name=n1\n"),
    ("variables", "ETCD_NAME=n1\n"),
    (
        "JSON",
        r#"{"name": "n1", "data-dir": "data", "listen-client-urls": "{client}", "advertise-client-urls": "{client}",
	"listen-peer-urls": "{peer}", "initial-advertise-peer-urls": "{peer}", "initial-cluster": "n1={peer}", "pre-vote": false}"#,
    ),
    (
        "without an initial cluster",
        "name: n1\ndata-dir: data\nlisten-client-urls: {client}\nlisten-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\n",
    ),
    ("the sample file", SAMPLE),
    (
        "of RKE2",
        "advertise-client-urls: {client}\nclient-transport-security:\n  client-cert-auth: false\ndata-dir: data\n\
         election-timeout: 5000\nexperimental-initial-corrupt-check: true\nexperimental-watch-progress-notify-interval: 5000000000\n\
         heartbeat-interval: 500\nlisten-client-http-urls: {metrics}\nlisten-client-urls: {client}\nlisten-peer-urls: {peer}\n\
         initial-advertise-peer-urls: {peer}\ninitial-cluster: node-1234={peer}\ninitial-cluster-state: new\n\
         log-outputs:\n- stderr\nlogger: zap\nname: node-1234\npeer-transport-security:\n  client-cert-auth: false\nsnapshot-count: 10000\n",
    ),
];

/// The keys and values of the sample file in etcd's repository, with different addresses and directories.
const SAMPLE: &str = "name: 'default'
data-dir: data
wal-dir:
snapshot-count: 10000
heartbeat-interval: 100
election-timeout: 1000
quota-backend-bytes: 0
listen-peer-urls: {peer}
listen-client-urls: {client}
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: {peer}
advertise-client-urls: {client}
discovery:
discovery-fallback: 'proxy'
discovery-proxy:
discovery-srv:
initial-cluster: default={peer}
initial-cluster-token: 'etcd-cluster'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
client-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
peer-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
  allowed-cn:
  allowed-hostname:
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: \"1\"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
tls-max-version: 'TLS1.3'
";

pub(super) fn cases() -> Vec<Case> {
    let file = |lines: &str, encoding| Source::File(lines.into(), encoding);
    let extra_line_cases = EXTRA_LINES
        .iter()
        .map(|lines| Case::new(format!("file {lines}"), file(lines, Encoding::Utf8)));
    let encodings = [
        ("Windows", Encoding::Windows),
        (
            "UTF-16, little endian",
            Encoding::Utf16 { big_endian: false },
        ),
        ("UTF-16, big endian", Encoding::Utf16 { big_endian: true }),
    ];
    let encoding_cases = encodings.map(|(name, encoding)| {
        Case::new(
            format!("file of {name}"),
            file("initial-cluster-token: Zürich\n", encoding),
        )
    });
    let standalone_cases = STANDALONE_FILES
        .iter()
        .map(|(name, text)| Case::new(format!("file: {name}"), Source::OnlyFile(text.to_string())));
    extra_line_cases
        .chain(encoding_cases)
        .chain(standalone_cases)
        .collect()
}
