//! Environment variables.

use super::{Case, Source};

/// Variables added to the base environment, one per line.
const EXTRA_VARIABLES: &[&str] = &[
    "ETCD_HEARTBEAT_INTERVAL=200\nETCD_ELECTION_TIMEOUT=2000",
    "ETCD_HEARTBEAT_INTERVAL=\"200\"",
    "ETCD_HEARTBEAT_INTERVAL=200 ",
    "ETCD_HEARTBEAT_INTERVAL=100 # ms",
    "ETCD_NAME=\"n1\"",
    "ETCD_NAME='n1'",
    "ETCD_NAME=",
    "ETCD_LISTEN_CLIENT_URLS=\"{client}\"",
    "ETCD_LISTEN_CLIENT_URLS='{client}'",
    "ETCD_LISTEN_CLIENT_URLS={client}, {metrics}",
    "ETCD_LISTEN_CLIENT_URLS={client} ",
    "ETCD_INITIAL_CLUSTER=\"n1={peer}\"",
    "ETCD_INITIAL_CLUSTER=n1={peer}",
    "ETCD_INITIAL_CLUSTER=n1={peer} ",
    "ETCD_INITIAL_CLUSTER_STATE=\"new\"",
    "ETCD_INITIAL_CLUSTER_STATE=new",
    "ETCD_INITIAL_CLUSTER_STATE=",
    "ETCD_DATA_DIR=\"data\"",
    "ETCD_PRE_VOTE=",
    "ETCD_PRE_VOTE=\"true\"",
    "ETCD_PRE_VOTE=no",
    "ETCD_PRE_VOTE=FALSE",
    "ETCD_QUOTA_BACKEND_BYTES=8GB",
    "ETCD_QUOTA_BACKEND_BYTES=$((8*1024*1024*1024))",
    "ETCD_QUOTA_BACKEND_BYTES=8589934592",
    "ETCD_AUTO_COMPACTION_RETENTION=\"1\"",
    "ETCD_AUTO_COMPACTION_RETENTION=1",
    "ETCD_LOG_LEVEL=warn",
    "ETCD_LOG_LEVEL=\"info\"",
    "ETCD_LOG_OUTPUTS=stderr",
    "ETCD_LOGGER=zap",
    "ETCD_VERSION=v3.6.16",
    "ETCD_UNSUPPORTED_ARCH=arm64",
    "ETCD_CONFIG_FILE=",
    "ETCD_CONFIG_FILE=missing.yml",
    "ETCD_HELP=true",
    "ETCD_DISCOVERY=",
    "ETCD_DISCOVERY_SRV=",
    "ETCD_DISCOVERY_FALLBACK=proxy",
    "ETCD_FORCE_NEW_CLUSTER=false",
    "ETCD_ENABLE_DISTRIBUTED_TRACING=true\nETCD_DISTRIBUTED_TRACING_ADDRESS=127.0.0.1:{m}",
    "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=true",
    "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=5s\nETCD_WATCH_PROGRESS_NOTIFY_INTERVAL=5s",
    "ETCD_FEATURE_GATES=InitialCorruptCheck=true",
    "ETCD_V=1\nETCD_SNAPSHOT=1",
    "etcd_heartbeat_interval=abc",
    // From Red Hat's package.
    "ETCD_MAX_SNAPSHOTS=5\nETCD_MAX_WALS=5\nETCD_CORS=\nETCD_ENABLE_V2=true\nETCD_STRICT_RECONFIG_CHECK=true\n\
     ETCD_PROXY=off\nETCD_PROXY_FAILURE_WAIT=5000\nETCD_AUTO_TLS=false\nETCD_PEER_AUTO_TLS=false\nETCD_DEBUG=false\n\
     ETCD_LOG_PACKAGE_LEVELS=\nETCD_LOG_OUTPUT=default\nETCD_AUTH_TOKEN=simple",
    // From Kubespray.
    "ETCD_METRICS=basic\nETCD_LISTEN_METRICS_URLS={metrics}\nETCD_ELECTION_TIMEOUT=5000\nETCD_HEARTBEAT_INTERVAL=250\n\
     ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd\nETCD_AUTO_COMPACTION_RETENTION=8\nETCD_SNAPSHOT_COUNT=100000\n\
     ETCD_QUOTA_BACKEND_BYTES=2147483648\nETCD_MAX_REQUEST_BYTES=1572864\nETCD_LOG_LEVEL=info\n\
     ETCD_CLIENT_CERT_AUTH=false\nETCD_PEER_CLIENT_CERT_AUTH=false\nETCD_CLI_CACERT=/x",
    // From container images and Kubernetes service links.
    "ETCD_ROOT_PASSWORD=x\nALLOW_NONE_AUTHENTICATION=yes\nETCD_START_FROM_SNAPSHOT=no\nETCD_ON_K8S=no\n\
     ETCD_PORT=tcp://10.0.0.1:2379\nETCD_SERVICE_HOST=10.0.0.1\nETCD_PORT_2379_TCP=tcp://10.0.0.1:2379\n\
     ETCDCTL_API=3",
    "ETCD_UNKNOWN=1",
];

pub(super) fn cases() -> Vec<Case> {
    let cases = EXTRA_VARIABLES.iter().map(|lines| {
        let pairs = lines.lines().filter_map(|line| line.split_once('='));
        let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Case::new(*lines, Source::Variables(pairs.collect()))
    });
    cases.collect()
}
