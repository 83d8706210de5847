//! Shared parts of `cargo xtask` and its workflows: paths, builds, and clusters of real processes.
//!
//! Every workflow must first build this package, so it has few dependencies. Workflows that need more are in the
//! package `workflows`, which is built when one of them runs.

pub mod arguments;
pub mod cluster;
pub mod conclusion;
pub mod gateway;
pub mod go_etcd;
pub mod http_client;
pub mod ports;
pub mod process;
pub mod scrape;
pub mod series;
pub mod traffic;
pub mod workspace;

/// The verbs of the package `workflows`, each with one line of help.
pub const WORKFLOWS: &[(&str, &str)] = &[
    (
        "crash",
        "kill members under load and compare histories; [--seed N] [--short]",
    ),
    (
        "soak",
        "damage members under load with a small quota, and run no command; [ours | mixed | space | healing | kubernetes] [--minutes N] [--seed N]",
    ),
    (
        "failover",
        "measure how long writes stop when the leader is killed",
    ),
    (
        "compare",
        "give the same random calls, certificates, settings, faults or clients to Go's server and to ours; \
         [--seed N] [--sequences N] | certificates | settings [TEXT] | faults [TEXT] [--short] [--server PROGRAM] | \
         clients [--seed N | --seeds A..B] [--short] [--jobs N] [--server PROGRAM]",
    ),
    (
        "clients",
        "run unmodified clients of etcd against three members; [--short | faults [TEXT] [--sample SEED]]",
    ),
    (
        "interop",
        "run our transport, members and data directories with Go's; [PART] [--short]",
    ),
    (
        "suites",
        "run etcd's own tests against our server; [common | e2e] [TEST] [--release VERSION] [--sample SEED] [--go]",
    ),
    (
        "monitoring",
        "prove alerts, doctor and console with Prometheus, faults and Chromium; \
         [alerts [TEXT] | doctor [TEXT] | layouts [TEXT] [--sample SEED] | console | lint | idle | screenshot] \
         [--server PROGRAM]",
    ),
    (
        "bench",
        "measure puts and ranges, or one of these, against Go's server, and judge each ratio; `all` writes the performance page; \
         all [TEXT] | \
         [tls | generator | kubernetes | backup | transport | links | replica | ranges | watch | lease | tools | \
         store [--keys N] [--value-bytes N] [--only-ours] | \
         storms [--short] [--seconds N] [--workers N] [--container] [--only-ours]] [--case TEXT] \
         [--server PROGRAM] [--against PROGRAM] [--json FILE]",
    ),
    (
        "pgo",
        "build a server that is optimised for a recorded load; [--profile FILE]",
    ),
    (
        "fuzz",
        "send random input to decoders, rules and the peer port; [TARGET …] [--seconds N]",
    ),
    (
        "dist",
        "make the packages of a release and try each; [--only-make | --only-try] [--profile FILE]",
    ),
];
