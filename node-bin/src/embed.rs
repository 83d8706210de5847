//! Embeds a member in another program (etcd: server/embed).
//!
//! These items come from the `node-embed` crate, which builds faster because it leaves out the command-line tools.

pub use node_embed::{EmbedError, Member, MemberBuilder, PeerNetwork};
