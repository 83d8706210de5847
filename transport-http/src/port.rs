//! The peer port, which accepts connections and serves requests from other members.

pub(crate) mod handlers;
pub(crate) mod listener;
pub(crate) mod request_body;
pub(crate) mod response_body;
mod service;
pub(crate) mod snapshot_handler;
pub(crate) mod snapshot_receiver;
pub(crate) mod transfer_handler;
