//! How distributions, charts, Compose files and systemd units start etcd.
//!
//! The flags, their order, the variables and the paths are those of the named sources. Templates are filled in for a new
//! cluster of one member, `node1` at 10.0.0.1.

use super::invocation::{Invocation, Launcher};

/// The cipher suites that k0s allows.
const K0S_CIPHER_SUITES: &str = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,\
    TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,\
    TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,\
    TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256";
/// Karmada adds these.
const KARMADA_CIPHER_SUITES: &str = "TLS_RSA_WITH_AES_128_CBC_SHA,TLS_RSA_WITH_AES_256_CBC_SHA,\
    TLS_RSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_256_GCM_SHA384,TLS_AES_128_GCM_SHA256,\
    TLS_AES_256_GCM_SHA384,TLS_CHACHA20_POLY1305_SHA256,TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA,\
    TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA,TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA,\
    TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,\
    TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305";

pub fn all() -> Vec<Invocation> {
    let groups = [distributions(), charts(), containers(), systemd_units()];
    groups.into_iter().flatten().collect()
}

fn distributions() -> Vec<Invocation> {
    let talos = "/system/secrets/etcd";
    let k0s = "/var/lib/k0s/pki/etcd";
    let openshift = "/etc/kubernetes/static-pod-certs";
    let openshift_keys = format!("{openshift}/secrets/etcd-all-certs");
    vec![
        kubeadm("kubeadm", "10.0.0.1", "127.0.0.1"),
        kubeadm("kubeadm with IPv6", "[fd00::1]", "[::1]"),
        Invocation {
            name: "Talos",
            source: "siderolabs/talos, internal/app/machined/pkg/system/services/etcd.go",
            command: format!(
                "/usr/local/bin/etcd --advertise-client-urls=https://10.0.0.1:2379 --auto-tls=false
                --cert-file={talos}/server.crt --client-cert-auth=true --data-dir=/var/lib/etcd
                --feature-gates=InitialCorruptCheck=true --feature-gates=CompactHashCheck=true
                --initial-advertise-peer-urls=https://10.0.0.1:2380
                --initial-cluster=node1=https://10.0.0.1:2380 --initial-cluster-state=new
                --key-file={talos}/server.key --listen-client-http-urls=https://[::]:2383
                --listen-client-urls=https://[::]:2379 --listen-peer-urls=https://[::]:2380 --name=node1
                --peer-auto-tls=false --peer-cert-file={talos}/peer.crt --peer-client-cert-auth=true
                --peer-key-file={talos}/peer.key --peer-trusted-ca-file={talos}/ca.crt --tls-min-version=TLS1.3
                --trusted-ca-file={talos}/ca.crt --watch-progress-notify-interval=5s"
            ),
            directories: &["/var/lib/etcd"],
            ..Invocation::default()
        },
        rancher("RKE2", "rke2", ""),
        // k3s embeds etcd, which reads this file with the same loader.
        rancher("k3s", "k3s", "socket-options:\n  reuse-address: true\n  reuse-port: true\n"),
        Invocation {
            name: "k0s",
            source: "k0sproject/k0s, pkg/component/controller/etcd.go",
            // k0s iterates over a map, so any of these can come first.
            command: format!(
                "/var/lib/k0s/bin/etcd --data-dir=/var/lib/k0s/etcd --listen-client-urls=https://127.0.0.1:2379
                --advertise-client-urls=https://127.0.0.1:2379 --client-cert-auth=true
                --listen-peer-urls=https://10.0.0.1:2380 --initial-advertise-peer-urls=https://10.0.0.1:2380
                --name=node1 --tls-min-version=TLS1.2 --trusted-ca-file={k0s}/ca.crt --cert-file={k0s}/server.crt
                --key-file={k0s}/server.key --peer-trusted-ca-file={k0s}/ca.crt --peer-key-file={k0s}/peer.key
                --peer-cert-file={k0s}/peer.crt --log-level=info --peer-client-cert-auth=true --enable-pprof=false
                --cipher-suites={K0S_CIPHER_SUITES}"
            ),
            directories: &["/var/lib/k0s/etcd"],
            ..Invocation::default()
        },
        Invocation {
            name: "OpenShift",
            source: "openshift/cluster-etcd-operator, bindata/etcd/pod.yaml",
            env_vars: "ETCD_NAME=node1 ETCD_DATA_DIR=/var/lib/etcd ETCD_INITIAL_CLUSTER=node1=https://10.0.0.1:2380".into(),
            command: format!(
                "etcd --logger=zap --log-level=info --experimental-initial-corrupt-check=true --snapshot-count=10000
                --initial-advertise-peer-urls=https://10.0.0.1:2380
                --cert-file={openshift_keys}/etcd-serving-node1.crt --key-file={openshift_keys}/etcd-serving-node1.key
                --trusted-ca-file={openshift}/configmaps/etcd-serving-ca/ca-bundle.crt --client-cert-auth=true
                --peer-cert-file={openshift_keys}/etcd-peer-node1.crt --peer-key-file={openshift_keys}/etcd-peer-node1.key
                --peer-trusted-ca-file={openshift}/configmaps/etcd-peer-client-ca/ca-bundle.crt
                --peer-client-cert-auth=true --advertise-client-urls=https://10.0.0.1:2379
                --listen-client-urls=https://0.0.0.0:2379,unixs://10.0.0.1:0 --listen-peer-urls=https://0.0.0.0:2380
                --metrics=extensive --listen-metrics-urls=https://0.0.0.0:9978"
            ),
            directories: &["/var/lib/etcd"],
            ..Invocation::default()
        },
        Invocation {
            name: "MicroK8s",
            source: "canonical/microk8s, microk8s-resources/default-args/etcd",
            command: "/snap/microk8s/current/etcd --data-dir=/var/snap/microk8s/common/var/run/etcd
                --advertise-client-urls=https://10.0.0.1:12379 --listen-client-urls=https://0.0.0.0:12379
                --client-cert-auth --trusted-ca-file=/var/snap/microk8s/current/certs/ca.crt
                --cert-file=/var/snap/microk8s/current/certs/server.crt
                --key-file=/var/snap/microk8s/current/certs/server.key"
                .into(),
            ..Invocation::default()
        },
    ]
}

fn kubeadm(name: &'static str, address: &str, loopback: &str) -> Invocation {
    let pki = "/etc/kubernetes/pki/etcd";
    Invocation {
        name,
        source: "kubernetes/kubernetes, cmd/kubeadm/app/phases/etcd/local.go",
        command: format!(
            "etcd --advertise-client-urls=https://{address}:2379 --cert-file={pki}/server.crt --client-cert-auth=true
            --data-dir=/var/lib/etcd --feature-gates=InitialCorruptCheck=true
            --initial-advertise-peer-urls=https://{address}:2380 --initial-cluster=node1=https://{address}:2380
            --key-file={pki}/server.key --listen-client-urls=https://{loopback}:2379,https://{address}:2379
            --listen-metrics-urls=http://{loopback}:2381 --listen-peer-urls=https://{address}:2380 --name=node1
            --peer-cert-file={pki}/peer.crt --peer-client-cert-auth=true --peer-key-file={pki}/peer.key
            --peer-trusted-ca-file={pki}/ca.crt --snapshot-count=10000 --trusted-ca-file={pki}/ca.crt
            --watch-progress-notify-interval=5s"
        ),
        directories: &["/var/lib/etcd"],
        ..Invocation::default()
    }
}

/// RKE2 and k3s keep the configuration file inside the data directory, and have separate CAs for clients and peers.
fn rancher(name: &'static str, product: &str, extra_config: &str) -> Invocation {
    let server = format!("/var/lib/rancher/{product}/server");
    let security_section = |section, certificate, ca| {
        format!(
            "{section}-transport-security:\n  cert-file: {server}/tls/etcd/{certificate}.crt\n  \
             client-cert-auth: true\n  key-file: {server}/tls/etcd/{certificate}.key\n  \
             trusted-ca-file: {server}/tls/etcd/{ca}.crt\n"
        )
    };
    let client_security = security_section("client", "server-client", "server-ca");
    let peer_security = security_section("peer", "peer-server-client", "peer-ca");
    Invocation {
        name,
        source: "k3s-io/k3s, pkg/etcd/etcd.go and pkg/daemons/executor",
        command: format!("etcd --config-file={server}/db/etcd/config"),
        config_file: format!(
            "advertise-client-urls: https://10.0.0.1:2379\n\
             {client_security}\
             data-dir: {server}/db/etcd\n\
             election-timeout: 5000\n\
             experimental-initial-corrupt-check: true\n\
             experimental-watch-progress-notify-interval: 5000000000\n\
             heartbeat-interval: 500\n\
             initial-advertise-peer-urls: https://10.0.0.1:2380\n\
             initial-cluster: node1-5f0c2a17=https://10.0.0.1:2380\n\
             initial-cluster-state: new\n\
             listen-client-http-urls: https://127.0.0.1:2382\n\
             listen-client-urls: https://127.0.0.1:2379,https://10.0.0.1:2379\n\
             listen-metrics-urls: http://127.0.0.1:2381\n\
             listen-peer-urls: https://127.0.0.1:2380,https://10.0.0.1:2380\n\
             log-outputs:\n- stderr\n\
             logger: zap\n\
             name: node1-5f0c2a17\n\
             {peer_security}\
             snapshot-count: 10000\n\
             {extra_config}"
        ),
        ..Invocation::default()
    }
}

fn charts() -> Vec<Invocation> {
    let kamaji = "kamaji-etcd-0.kamaji-etcd.kamaji-system.svc.cluster.local";
    let vcluster = "team-etcd-0.team-etcd-headless.team";
    let operator = "db-0.db.default.svc.cluster.local";
    let aenix = "db-0.db-headless.default.svc";
    vec![
        Invocation {
            name: "Kamaji",
            source: "clastix/kamaji-etcd, charts/kamaji-etcd",
            command: format!(
                "etcd --data-dir=/var/run/etcd --name=kamaji-etcd-0 --initial-cluster-state=new
                --initial-cluster=kamaji-etcd-0=https://{kamaji}:2380
                --initial-advertise-peer-urls=https://{kamaji}:2380 --advertise-client-urls=https://{kamaji}:2379
                --initial-cluster-token=kamaji --listen-client-urls=https://0.0.0.0:2379
                --listen-metrics-urls=http://0.0.0.0:2381 --listen-peer-urls=https://0.0.0.0:2380
                --client-cert-auth=true --peer-client-cert-auth=true --trusted-ca-file=/etc/etcd/pki/ca.crt
                --cert-file=/etc/etcd/pki/server.pem --key-file=/etc/etcd/pki/server-key.pem
                --peer-trusted-ca-file=/etc/etcd/pki/ca.crt --peer-cert-file=/etc/etcd/pki/peer.pem
                --peer-key-file=/etc/etcd/pki/peer-key.pem --auto-compaction-mode=periodic
                --auto-compaction-retention=5m --snapshot-count=10000 --quota-backend-bytes=8589934592"
            ),
            directories: &["/var/run/etcd"],
            ..Invocation::default()
        },
        Invocation {
            name: "Cilium Cluster Mesh",
            source: "cilium/cilium, install/kubernetes/cilium/templates/clustermesh-apiserver",
            env_vars: "ETCDCTL_API=3".into(),
            // An IPv6 pod. The chart also puts brackets around an IPv4 address, which current Go rejects.
            command: "/usr/bin/etcd --data-dir=/var/run/etcd --name=clustermesh-apiserver --client-cert-auth
                --trusted-ca-file=/var/lib/etcd-secrets/ca.crt --cert-file=/var/lib/etcd-secrets/tls.crt
                --key-file=/var/lib/etcd-secrets/tls.key
                --listen-client-urls=https://127.0.0.1:2379,https://[fd00::1]:2379
                --advertise-client-urls=https://[fd00::1]:2379
                --initial-cluster-token=0b9c6f0e-52a4-4c3e-9d57-7a1f3e8b2c64 --auto-compaction-retention=1
                --listen-metrics-urls=http://[fd00::1]:9963 --metrics=basic"
                .into(),
            directories: &["/var/run/etcd"],
            ..Invocation::default()
        },
        Invocation {
            name: "Karmada",
            source: "karmada-io/karmada, artifacts/deploy/karmada-etcd.yaml",
            // No peer URL is advertised, so the address of the default route must match the name in the cluster.
            command: format!(
                "/usr/local/bin/etcd --name etcd0 --listen-peer-urls http://0.0.0.0:2380
                --listen-client-urls https://0.0.0.0:2379
                --advertise-client-urls https://etcd-client.karmada-system.svc.cluster.local:2379
                --initial-cluster etcd0=http://etcd-0.etcd.karmada-system.svc.cluster.local:2380
                --initial-cluster-state new --client-cert-auth=true --cert-file=/etc/karmada/pki/server/tls.crt
                --key-file=/etc/karmada/pki/server/tls.key --trusted-ca-file=/etc/karmada/pki/server/ca.crt
                --data-dir=/var/lib/etcd --snapshot-count=10000
                --cipher-suites={KARMADA_CIPHER_SUITES},{K0S_CIPHER_SUITES}"
            ),
            directories: &["/var/lib/etcd"],
            ..Invocation::default()
        },
        Invocation {
            name: "vCluster",
            source: "loft-sh/vcluster, chart/templates/etcd-statefulset.yaml",
            command: format!(
                "etcd --cert-file=/run/config/pki/etcd-server.crt --client-cert-auth=true --data-dir=/var/lib/etcd
                --advertise-client-urls=https://{vcluster}:2379 --initial-advertise-peer-urls=https://{vcluster}:2380
                --initial-cluster=team-etcd-0=https://{vcluster}:2380 --initial-cluster-token=team
                --initial-cluster-state=new --listen-client-urls=https://0.0.0.0:2379
                --listen-metrics-urls=http://0.0.0.0:2381 --listen-peer-urls=https://0.0.0.0:2380
                --key-file=/run/config/pki/etcd-server.key --name=team-etcd-0
                --peer-cert-file=/run/config/pki/etcd-peer.crt --peer-client-cert-auth=true
                --peer-key-file=/run/config/pki/etcd-peer.key --peer-trusted-ca-file=/run/config/pki/etcd-ca.crt
                --snapshot-count=10000 --trusted-ca-file=/run/config/pki/etcd-ca.crt"
            ),
            directories: &["/var/lib/etcd"],
            ..Invocation::default()
        },
        Invocation {
            name: "etcd's StatefulSet",
            source: "etcd-io/website, op-guide/kubernetes.md",
            // The kubelet adds variables like the last three for a Service named `etcd` that has a cluster IP.
            env_vars: "ETCDCTL_ENDPOINTS=etcd-0.etcd:2379
                ETCD_SERVICE_HOST=10.0.0.9 ETCD_SERVICE_PORT=2379 ETCD_PORT=tcp://10.0.0.9:2379"
                .into(),
            command: "/usr/local/bin/etcd --name=etcd-0 --data-dir=/data --wal-dir=/data/wal
                --listen-peer-urls=http://0.0.0.0:2380 --listen-client-urls=http://0.0.0.0:2379
                --advertise-client-urls=http://etcd-0.etcd:2379 --initial-cluster-state=new
                --initial-cluster-token=etcd-default --initial-cluster=etcd-0=http://etcd-0.etcd:2380
                --initial-advertise-peer-urls=http://etcd-0.etcd:2380 --listen-metrics-urls=http://0.0.0.0:8080"
                .into(),
            directories: &["/data"],
            ..Invocation::default()
        },
        Invocation {
            name: "etcd's operator",
            source: "etcd-io/etcd-operator, internal/controller/utils.go",
            env_vars: format!(
                "ETCD_INITIAL_CLUSTER_STATE=new ETCD_INITIAL_CLUSTER=db-0=http://{operator}:2380
                ETCD_DATA_DIR=/var/lib/etcd"
            ),
            command: format!(
                "/usr/local/bin/etcd --name=db-0 --listen-peer-urls=http://0.0.0.0:2380
                --listen-client-urls=http://0.0.0.0:2379 --initial-advertise-peer-urls=http://{operator}:2380
                --advertise-client-urls=http://{operator}:2379"
            ),
            directories: &["/var/lib/etcd"],
            ..Invocation::default()
        },
        Invocation {
            name: "Aenix's operator",
            source: "aenix-io/etcd-operator, internal/controller/factory",
            env_vars: format!(
                "ETCD_INITIAL_CLUSTER_STATE=new ETCD_INITIAL_CLUSTER=db-0=https://{aenix}:2380
                ETCD_INITIAL_CLUSTER_TOKEN=db-default"
            ),
            command: format!(
                "etcd --name=db-0 --listen-metrics-urls=http://0.0.0.0:2381 --listen-peer-urls=https://0.0.0.0:2380
                --listen-client-urls=https://0.0.0.0:2379 --initial-advertise-peer-urls=https://{aenix}:2380
                --data-dir=/var/run/etcd/default.etcd --advertise-client-urls=https://{aenix}:2379 --peer-auto-tls
                --cert-file=/etc/etcd/pki/server/cert/tls.crt --key-file=/etc/etcd/pki/server/cert/tls.key
                --auto-compaction-retention=5m --snapshot-count=10000"
            ),
            directories: &["/var/run/etcd"],
            ..Invocation::default()
        },
    ]
}

fn containers() -> Vec<Invocation> {
    vec![
        Invocation {
            name: "Milvus",
            source: "milvus-io/milvus, deployments/docker/standalone/docker-compose.yml",
            launcher: Launcher::Docker,
            env_vars: "ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000
                ETCD_QUOTA_BACKEND_BYTES=4294967296 ETCD_SNAPSHOT_COUNT=50000"
                .into(),
            command: "etcd -advertise-client-urls=http://127.0.0.1:2379 -listen-client-urls http://0.0.0.0:2379
                --data-dir /etcd"
                .into(),
            directories: &["/etcd"],
            ..Invocation::default()
        },
        Invocation {
            name: "etcd's Docker guide",
            source: "etcd-io/website, op-guide/container.md",
            launcher: Launcher::Docker,
            command: "/usr/local/bin/etcd --data-dir=/etcd-data --name node1
                --initial-advertise-peer-urls http://10.0.0.1:2380 --listen-peer-urls http://0.0.0.0:2380
                --advertise-client-urls http://10.0.0.1:2379 --listen-client-urls http://0.0.0.0:2379
                --initial-cluster node1=http://10.0.0.1:2380"
                .into(),
            directories: &["/etcd-data"],
            ..Invocation::default()
        },
        Invocation {
            name: "Patroni's Compose file",
            source: "patroni/patroni, docker-compose.yml and docker/entrypoint.sh",
            env_vars: "ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380 ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379
                ETCD_INITIAL_CLUSTER=etcd1=http://etcd1:2380 ETCD_INITIAL_CLUSTER_STATE=new
                ETCD_INITIAL_CLUSTER_TOKEN=tutorial ETCD_UNSUPPORTED_ARCH=arm64"
                .into(),
            command: "etcd --name etcd1 --initial-advertise-peer-urls http://etcd1:2380
                --auto-compaction-retention=1 -advertise-client-urls http://10.0.0.1:2379"
                .into(),
            ..Invocation::default()
        },
    ]
}

fn systemd_units() -> Vec<Invocation> {
    let unit = || Invocation {
        launcher: Launcher::Systemd,
        directories: &["/var/lib/etcd"],
        ..Invocation::default()
    };
    let kubespray = "/etc/ssl/etcd/ssl";
    let kubeasz = "/etc/kubernetes/ssl";
    vec![
        Invocation {
            name: "Debian's unit",
            source: "the Debian package etcd-server",
            env_vars: "DAEMON_ARGS= ETCD_NAME=node1 ETCD_DATA_DIR=/var/lib/etcd/default".into(),
            command: "/usr/bin/etcd".into(),
            ..unit()
        },
        Invocation {
            name: "etcd's unit",
            source: "etcd-io/etcd, contrib/systemd/etcd.service",
            env_vars: "ETCD_DATA_DIR=/var/lib/etcd ETCD_NAME=3d1219c7c4c5404aaa1f6d2a48adfda4".into(),
            command: "/usr/bin/etcd".into(),
            ..unit()
        },
        Invocation {
            name: "Kubernetes the Hard Way",
            source: "kelseyhightower/kubernetes-the-hard-way, units/etcd.service",
            command: "/usr/local/bin/etcd --name controller --initial-advertise-peer-urls http://127.0.0.1:2380
                --listen-peer-urls http://127.0.0.1:2380 --listen-client-urls http://127.0.0.1:2379
                --advertise-client-urls http://127.0.0.1:2379 --initial-cluster-token etcd-cluster-0
                --initial-cluster controller=http://127.0.0.1:2380 --initial-cluster-state new
                --data-dir=/var/lib/etcd"
                .into(),
            ..unit()
        },
        Invocation {
            name: "Kubespray",
            source: "kubernetes-sigs/kubespray, roles/etcd/templates",
            env_vars: format!(
                "ETCD_DATA_DIR=/var/lib/etcd ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.1:2379
                ETCD_INITIAL_ADVERTISE_PEER_URLS=https://10.0.0.1:2380 ETCD_INITIAL_CLUSTER_STATE=new ETCD_METRICS=basic
                ETCD_LISTEN_CLIENT_URLS=https://10.0.0.1:2379,https://127.0.0.1:2379 ETCD_ELECTION_TIMEOUT=5000
                ETCD_HEARTBEAT_INTERVAL=250 ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd
                ETCD_LISTEN_PEER_URLS=https://10.0.0.1:2380 ETCD_NAME=etcd1 ETCD_PROXY=off
                ETCD_INITIAL_CLUSTER=etcd1=https://10.0.0.1:2380 ETCD_AUTO_COMPACTION_RETENTION=8
                ETCD_SNAPSHOT_COUNT=100000 ETCD_QUOTA_BACKEND_BYTES=2147483648 ETCD_MAX_REQUEST_BYTES=1572864
                ETCD_LOG_LEVEL=info ETCD_MAX_SNAPSHOTS=5 ETCD_MAX_WALS=5 ETCD_TRUSTED_CA_FILE={kubespray}/ca.pem
                ETCD_CERT_FILE={kubespray}/member-node1.pem ETCD_KEY_FILE={kubespray}/member-node1-key.pem
                ETCD_CLIENT_CERT_AUTH=true ETCD_PEER_TRUSTED_CA_FILE={kubespray}/ca.pem
                ETCD_PEER_CERT_FILE={kubespray}/member-node1.pem ETCD_PEER_KEY_FILE={kubespray}/member-node1-key.pem
                ETCD_PEER_CLIENT_CERT_AUTH=True ETCDCTL_ENDPOINTS=https://127.0.0.1:2379
                ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=True ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=5s"
            ),
            command: "/usr/local/bin/etcd".into(),
            ..unit()
        },
        Invocation {
            name: "kubeasz",
            source: "easzlab/kubeasz, roles/etcd/templates/etcd.service.j2",
            // kubeasz sets CA files without `--client-cert-auth`, and an empty `--wal-dir`.
            command: format!(
                "/opt/kube/bin/etcd --name=etcd-10.0.0.1 --cert-file={kubeasz}/etcd.pem --key-file={kubeasz}/etcd-key.pem
                --peer-cert-file={kubeasz}/etcd.pem --peer-key-file={kubeasz}/etcd-key.pem
                --trusted-ca-file={kubeasz}/ca.pem --peer-trusted-ca-file={kubeasz}/ca.pem
                --initial-advertise-peer-urls=https://10.0.0.1:2380 --listen-peer-urls=https://10.0.0.1:2380
                --listen-client-urls=https://10.0.0.1:2379,http://127.0.0.1:2379
                --advertise-client-urls=https://10.0.0.1:2379 --initial-cluster-token=etcd-cluster-0
                --initial-cluster=etcd-10.0.0.1=https://10.0.0.1:2380 --initial-cluster-state=new
                --data-dir=/var/lib/etcd --wal-dir= --snapshot-count=50000 --auto-compaction-retention=1
                --auto-compaction-mode=periodic --max-request-bytes=10485760 --quota-backend-bytes=8589934592"
            ),
            working_directory: Some("/var/lib/etcd"),
            ..unit()
        },
        Invocation {
            name: "Autobase",
            source: "vitabaks/autobase, automation/roles/etcd/templates/etcd.conf.j2",
            env_vars: "ETCD_NAME=node1 ETCD_LISTEN_CLIENT_URLS=https://10.0.0.1:2379,https://127.0.0.1:2379
                ETCD_ADVERTISE_CLIENT_URLS=https://10.0.0.1:2379 ETCD_LISTEN_PEER_URLS=https://10.0.0.1:2380
                ETCD_INITIAL_ADVERTISE_PEER_URLS=https://10.0.0.1:2380 ETCD_INITIAL_CLUSTER_TOKEN=etcd-postgres-cluster
                ETCD_INITIAL_CLUSTER=node1=https://10.0.0.1:2380 ETCD_INITIAL_CLUSTER_STATE=new
                ETCD_DATA_DIR=/var/lib/etcd ETCD_ELECTION_TIMEOUT=5000 ETCD_HEARTBEAT_INTERVAL=1000
                ETCD_INITIAL_ELECTION_TICK_ADVANCE=false ETCD_AUTO_COMPACTION_RETENTION=1
                ETCD_CERT_FILE=/etc/etcd/tls/server.crt ETCD_KEY_FILE=/etc/etcd/tls/server.key
                ETCD_TRUSTED_CA_FILE=/etc/etcd/tls/ca.crt ETCD_PEER_CERT_FILE=/etc/etcd/tls/server.crt
                ETCD_PEER_KEY_FILE=/etc/etcd/tls/server.key ETCD_PEER_TRUSTED_CA_FILE=/etc/etcd/tls/ca.crt
                ETCD_PEER_CLIENT_CERT_AUTH=false ETCD_CLIENT_CERT_AUTH=false ETCD_TLS_MIN_VERSION=TLS1.2"
                .into(),
            command: "/usr/local/bin/etcd".into(),
            ..unit()
        },
    ]
}
