//! The peer port: accepts connections and answers the requests of other members.

pub(crate) mod handlers;
pub(crate) mod listener;
pub(crate) mod request_body;
pub(crate) mod response_body;
mod service;
pub(crate) mod snapshot_handler;
pub(crate) mod snapshot_receiver;
pub(crate) mod transfer_handler;
