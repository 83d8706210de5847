//! Tests with member processes: logs, probes, metrics, shutdown, disk errors and clusters.

mod alerts;
#[allow(dead_code, reason = "each test uses its part")]
#[path = "../../../transport-http/tests/common/authority.rs"]
mod authority;
mod backup;
mod client;
mod client_cancel;
mod client_locks;
mod client_tasks;
mod client_tls;
mod client_watches;
mod cluster;
mod command_line;
mod connections;
mod console;
mod continuous_backup;
mod corruption;
mod deleted_files;
mod discovery;
mod disk;
mod doctor;
mod downgrade;
mod embedded;
mod etcdctl;
mod etcdctl_connections;
#[cfg(feature = "failpoints")]
mod failpoints;
mod gateway;
mod healing;
mod history;
mod http_client;
mod large_reads;
mod last_voter;
mod lease;
mod life;
mod log;
mod lost_data;
mod member;
mod metrics;
mod parsers;
mod ports;
mod profiles;
mod proxies;
mod proxy_faults;
mod proxy_watches;
mod real_clients;
mod repair;
mod restart;
mod space;
mod tls;
mod tool;
mod traces;
mod unix_sockets;
mod unwell;
mod users;
mod websocket;
