//! Tests that load complete command lines and check the resulting values and notes.

use std::assert_matches;

use super::*;

mod errors;
mod flag_table;
mod page;
mod tls;

fn load_args(
    command_line: &str,
    variables: &[(&str, &str)],
    notes: &mut Vec<Note>,
) -> Result<Outcome, LoadError> {
    let args: Vec<String> = command_line.split_whitespace().map(Into::into).collect();
    let variables = variables
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()));
    load(&args, &variables.collect::<Vec<_>>(), notes)
}

struct Loaded {
    config: Config,
    notes: Vec<Note>,
}

fn load_ok(command_line: &str) -> Loaded {
    let mut notes = Vec::new();
    match load_args(command_line, &[], &mut notes) {
        Ok(Outcome::Run(config)) => Loaded {
            config: *config,
            notes,
        },
        other => panic!("{command_line}: {other:?}"),
    }
}

fn load_error(command_line: &str) -> (String, u8) {
    let error = load_args(command_line, &[], &mut Vec::new()).unwrap_err();
    (error.to_string(), error.exit_code())
}

#[test]
fn defaults_match_etcd() {
    let Loaded { config, notes } = load_ok("");
    assert_eq!(
        (config.name.as_str(), config.data_dir.to_str()),
        ("default", Some("default.etcd"))
    );
    assert_eq!(
        url::strings(&config.listen_peer_urls),
        ["http://localhost:2380"]
    );
    assert_eq!(
        url::strings(&config.advertise_client_urls),
        ["http://localhost:2379"]
    );
    assert_eq!(config.initial_cluster, "default=http://localhost:2380");
    assert_eq!(
        (
            config.heartbeat_ms,
            config.election_ms,
            config.election_ticks()
        ),
        (100, 1000, 10)
    );
    assert_eq!(config.request_timeout(), Duration::from_secs(7));
    assert_eq!(config.peer_dial_timeout(), Duration::from_secs(2));
    assert_eq!(
        (config.snapshot_count, config.snapshot_catchup_entries),
        (10_000, 5000)
    );
    assert_eq!(
        (config.max_request_bytes, config.max_txn_ops),
        (1_572_864, 128)
    );
    assert_eq!((config.quota_backend_bytes, config.max_learners), (0, 1));
    assert_eq!(config.auto_compaction, AutoCompaction::Off);
    assert!(
        config.pre_vote && config.strict_reconfig_check && config.initial_election_tick_advance
    );
    assert_eq!(config.log, LogConfig::default());
    assert!(
        notes.contains(&Note::SharedPort) && notes.contains(&Note::DefaultName("default".into()))
    );
    assert_eq!(config.wal_dir().to_str(), Some("default.etcd/member/wal"));
}

#[test]
fn a_full_member_command_line_is_parsed() {
    let Loaded { config, .. } = load_ok(
        "--name m1 --data-dir /d --wal-dir /w --listen-client-urls http://127.0.0.1:1 --advertise-client-urls \
         http://h:1 --listen-peer-urls http://[::1]:2 --initial-advertise-peer-urls http://h:2 --initial-cluster \
         m1=http://h:2,m2=http://i:2 --initial-cluster-state existing --initial-cluster-token t \
         --heartbeat-interval=50 --election-timeout=500 --snapshot-count=10000 --quota-backend-bytes=-1 \
         --auto-compaction-retention=5m --experimental-initial-corrupt-check=true \
         --experimental-watch-progress-notify-interval=5s --unsafe-wal-segment-bytes=65536 --log-level=debug \
         --metrics=extensive --listen-metrics-urls=http://127.0.0.1:3 --announced-server-version=3.5.30",
    );
    assert_eq!(config.initial_cluster_state, ClusterState::Existing);
    assert_eq!(
        (config.quota_backend_bytes, config.wal_segment_bytes),
        (-1, Some(65536))
    );
    assert_eq!(
        config.auto_compaction,
        AutoCompaction::Periodic(Duration::from_secs(300))
    );
    assert!(config.features.in_effect(&features::INITIAL_CORRUPT_CHECK));
    assert_eq!(
        (config.metrics, config.log.level),
        (MetricsDetail::Extensive, LogLevel::Debug)
    );
    assert_eq!(config.server_version, Version::new(3, 5, 30));
    assert_eq!(config.wal_dir().to_str(), Some("/w"));
}

#[test]
fn the_default_initial_cluster_uses_the_name() {
    let Loaded { config, .. } =
        load_ok("--name foo --initial-advertise-peer-urls http://127.0.0.1:30001");
    assert_eq!(config.initial_cluster, "foo=http://127.0.0.1:30001");
    assert_eq!(config.data_dir.to_str(), Some("foo.etcd"));
}

#[test]
fn settings_without_effect_are_accepted() {
    for command_line in [
        "--discovery-proxy=http://x",
        "--log-outputs=f --enable-log-rotation --log-rotation-config-json={\"Compress\":true}",
        "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_256_CBC_SHA",
        "--cipher-suites=TLS_RSA_WITH_AES_256_CBC_SHA",
    ] {
        let notes = load_ok(command_line).notes;
        let is_reported =
            |note: &Note| matches!(note, Note::Ignored { .. } | Note::SuiteIgnored(_));
        assert!(notes.iter().any(is_reported), "{command_line}: {notes:?}");
    }
    let tls = "--peer-cert-file=c --peer-key-file=k --cipher-suites=TLS_RSA_WITH_AES_256_CBC_SHA";
    assert!(load_error(tls).0.contains("is not supported; choose among"));
}

#[test]
fn a_discovery_service_replaces_the_initial_cluster() {
    let default = "default=http://localhost:2380";
    for (command_line, discovery, initial_cluster) in [
        ("--discovery=http://x/t", "Some(Unusable(\"discovery\"", ""),
        (
            "--discovery-srv=example.com --discovery-srv-name=x",
            "Some(Dns(",
            "",
        ),
        (
            "--discovery-token=t --discovery-endpoints=a,b",
            "Some(Service(",
            default,
        ),
        (
            "--name=a --discovery-token=t --discovery-endpoints=a --initial-advertise-peer-urls=http://b:1,http://c:1",
            "Some(Service(",
            "a=http://b:1,a=http://c:1",
        ),
        (
            "--discovery-srv-name=x",
            "Some(Unusable(\"discovery-srv-name\"",
            "",
        ),
        (
            "--discovery-srv-name=x --initial-cluster=a=http://b:1",
            "None",
            "a=http://b:1",
        ),
        ("--discovery= --discovery-srv=", "None", default),
    ] {
        let config = load_ok(command_line).config;
        let actual = format!("{:?}", config.discovery);
        assert!(actual.starts_with(discovery), "{command_line}: {actual}");
        assert_eq!(config.initial_cluster, initial_cluster, "{command_line}");
        let is_service = actual.starts_with("Some(Service(");
        assert_eq!(
            config.initial_cluster_token == "t",
            is_service,
            "{command_line}"
        );
    }
    for (command_line, reason) in [
        (
            "--discovery=http://x --initial-cluster=a=http://b:1",
            "multiple discovery or bootstrap flags",
        ),
        (
            "--discovery=http://x --discovery-srv=y",
            "multiple discovery or bootstrap flags",
        ),
        (
            "--discovery-token=t",
            "both --discovery-token and --discovery-endpoints must be set",
        ),
        (
            "--discovery-token=t --discovery-endpoints=a,",
            "must not contain empty endpoints",
        ),
        (
            "--discovery-proxy=http://x --discovery-user=u",
            "both v2 discovery settings",
        ),
        ("--discovery-fallback=proxy", "v2 proxy is deprecated"),
    ] {
        assert!(
            load_error(command_line).0.starts_with(reason)
                || load_error(command_line).0.contains(reason),
            "{command_line}"
        );
    }
}

#[test]
fn revisions_can_be_written_as_a_duration() {
    for (command_line, expected) in [
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=1000",
            AutoCompaction::Revisions(1000),
        ),
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=1us",
            AutoCompaction::Revisions(1000),
        ),
        ("--auto-compaction-retention=-1h", AutoCompaction::Off),
    ] {
        assert_eq!(
            load_ok(command_line).config.auto_compaction,
            expected,
            "{command_line}"
        );
    }
}

#[test]
fn the_logged_settings_are_the_effective_ones() {
    let config = load_ok(
        "--name=n1 --quota-backend-bytes=0 --auto-compaction-retention=1 --listen-peer-urls=http://127.0.0.1:7 \
         --initial-advertise-peer-urls=http://h:7 --discovery-password=secret",
    )
    .config;
    let fields = config.logged(false);
    for (name, value) in [
        ("name", serde_json::json!("n1")),
        ("data-dir", "n1.etcd".into()),
        ("heartbeat-interval", "100ms".into()),
        ("election-timeout", "1s".into()),
        ("quota-backend-bytes", 2_147_483_648_u64.into()),
        ("auto-compaction-retention", "1h0m0s".into()),
        ("initial-cluster", "n1=http://h:7".into()),
        ("listen-peer-urls", vec!["http://127.0.0.1:7"].into()),
        ("snapshot-catchup-entries", 5000.into()),
        ("member-initialized", false.into()),
    ] {
        assert_eq!(fields[name], value, "{name}");
    }
    assert!(
        !serde_json::Value::Object(fields)
            .to_string()
            .contains("secret")
    );
    assert_eq!(config.logged(true)["initial-cluster"], "");
}

#[test]
fn a_file_replaces_flags_and_environment() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yaml");
    std::fs::write(
        &path,
        "name: filed\nheartbeat-interval: 200\nlisten-client-urls: http://127.0.0.1:1\n",
    )
    .unwrap();
    let path = path.to_str().unwrap();
    for (command_line, variables) in [
        (
            format!("--name=y --config-file={path}"),
            vec![("ETCD_NAME", "x")],
        ),
        (String::new(), vec![("ETCD_CONFIG_FILE", path)]),
    ] {
        let mut notes = Vec::new();
        let Ok(Outcome::Run(config)) = load_args(&command_line, &variables, &mut notes) else {
            panic!("{command_line}")
        };
        assert_eq!((config.name.as_str(), config.heartbeat_ms), ("filed", 200));
        assert_eq!(
            url::strings(&config.advertise_client_urls),
            ["http://localhost:2379"]
        );
        assert!(notes.contains(&Note::FileUsed(path.into())));
    }
}

#[test]
fn version_and_help_are_printed() {
    for command_line in ["--version", "--help", "-h"] {
        assert_matches!(
            load_args(command_line, &[("ETCD_NAME", "x")], &mut Vec::new()),
            Ok(Outcome::Print(_)),
            "{command_line}"
        );
    }
    assert_eq!(load_error("--version stray").1, 1);
}

#[test]
fn the_version_flag_prints_the_announced_server_version() {
    let variable = ("ETCD_ANNOUNCED_SERVER_VERSION", "3.7.3");
    let version_line = |command_line, variables: &[_]| {
        let outcome = load_args(command_line, variables, &mut Vec::new());
        let Ok(Outcome::Print(text)) = outcome else {
            panic!("{outcome:?}")
        };
        text.lines().next().unwrap().to_owned()
    };
    assert_eq!(
        version_line("--version", &[]),
        format!("etcd Version: {}", version::ANNOUNCED)
    );
    assert_eq!(
        version_line("--version", &[variable]),
        "etcd Version: 3.7.3"
    );
    let flag = "--announced-server-version=3.5.35 --version";
    assert_eq!(version_line(flag, &[variable]), "etcd Version: 3.5.35");
}

#[test]
fn log_outputs_and_rotation_are_parsed() {
    let log = load_ok("--log-outputs=stdout,/var/log/etcd.log --enable-log-rotation")
        .config
        .log;
    assert_eq!(
        log.outputs,
        [
            LogOutput::File("/var/log/etcd.log".into()),
            LogOutput::Stdout
        ]
    );
    assert_eq!(
        log.rotation,
        Some(LogRotation {
            size_max: 100 << 20,
            days_max: 0,
            files_max: 0
        })
    );
    assert_eq!(
        load_ok("--log-outputs=/dev/null,stderr").config.log.outputs,
        []
    );
    for (json, size_max) in [
        ("{\"MaxSize\":7}", 7 << 20),
        ("{\"maxsize\":-1}", 100 << 20),
    ] {
        let command_line =
            format!("--log-outputs=f --enable-log-rotation --log-rotation-config-json={json}");
        assert_eq!(
            load_ok(&command_line).config.log.rotation.unwrap().size_max,
            size_max
        );
    }
    assert_eq!(
        load_ok("--log-level=Debug").config.log.level,
        LogLevel::Debug
    );
}

#[test]
fn settings_without_effect_and_risky_ones_are_logged() {
    let Loaded { notes, .. } =
        load_ok("--feature-gates=StopGRPCServiceOnDefrag=true --quota-backend-bytes=8589934593");
    assert!(notes.contains(&Note::GateWithoutEffect("StopGRPCServiceOnDefrag")));
    assert!(notes.contains(&Note::LargeQuota {
        bytes: 8_589_934_593,
        recommended: 8 << 30
    }));
    let Loaded { notes, .. } = load_ok("--quota-backend-bytes=8589934592");
    assert!(
        !notes
            .iter()
            .any(|note| matches!(note, Note::LargeQuota { .. }))
    );
}

#[test]
fn the_local_address_is_the_first_advertised_ip_that_is_not_loopback() {
    for (gate, urls, expected) in [
        (false, "http://10.0.0.1:1", ""),
        (true, "http://10.0.0.2:1,http://10.0.0.1:1", "10.0.0.1"),
        (true, "http://0.0.0.0:1,http://192.0.2.1:1", "192.0.2.1"),
        (true, "http://[::1]:1,http://[fd00::1]:1", "fd00::1"),
        (true, "http://127.0.0.2:1,http://localhost:1", ""),
    ] {
        let gate = format!("--feature-gates=SetMemberLocalAddr={gate}");
        let urls = format!("--initial-advertise-peer-urls={urls}");
        let config = Config::from_flags(&[&gate, &urls]).unwrap();
        assert_eq!(config.peer_local_address(), expected.parse().ok(), "{urls}");
        assert_eq!(config.logged(false)["experimental-local-address"], expected);
    }
}

#[test]
fn the_announced_version_env_var_applies_unless_the_config_file_sets_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yaml");
    for (text, expected) in [
        ("name: filed", "3.4.23"),
        ("announced-server-version: 3.5.35", "3.5.35"),
    ] {
        std::fs::write(&path, text).unwrap();
        let command_line = format!("--config-file={}", path.display());
        let variables = [("ETCD_ANNOUNCED_SERVER_VERSION", "3.4.23")];
        let Ok(Outcome::Run(config)) = load_args(&command_line, &variables, &mut Vec::new()) else {
            panic!("{text}")
        };
        assert_eq!(config.server_version.to_string(), expected);
    }
}
