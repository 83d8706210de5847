//! Lets other commands find all members as `doctor` does, with the same care about where credentials are sent.

use node_checks::text::{MAX_NAME_CHARS, printable};
use node_cli::{ToolError, client::Connection};
use node_client::Client;

use super::Observer;

/// The members that can be found through the endpoints.
pub struct Roster {
    /// The cluster's members.
    pub members: Vec<RosterMember>,
    /// The endpoints that belong to another cluster.
    pub foreign_endpoints: Vec<String>,
    /// Whether the credentials are a user name and a password.
    pub uses_password: bool,
}

/// A member and the ways to reach it.
pub struct RosterMember {
    /// The member's ID, or 0 if it is unknown.
    pub id: u64,
    /// A name that is safe to print.
    pub name: String,
    /// A client for each of its URLs, in order of preference, and whether that client sends the user's credentials.
    pub clients: Vec<(Client, bool)>,
}

impl Roster {
    /// Requests the member list from the endpoints. With `trusts_advertised`, credentials are sent to all advertised URLs.
    pub async fn find(
        connection: &Connection,
        trusts_advertised: bool,
    ) -> Result<Roster, ToolError> {
        let observer = Observer::find_members(connection, Vec::new(), trusts_advertised).await?;
        let members = observer.targets.into_iter().map(|target| {
            let routes = target.specified.into_iter().chain(target.advertised);
            RosterMember {
                id: target.member.id,
                name: match &*target.member.name {
                    "" => format!("{:x}", target.member.id),
                    name => printable(name, MAX_NAME_CHARS),
                },
                clients: routes
                    .map(|route| (route.client, route.is_trusted))
                    .collect(),
            }
        });
        Ok(Roster {
            members: members.collect(),
            foreign_endpoints: (observer.foreign_endpoints.iter())
                .map(|route| route.url.to_string())
                .collect(),
            uses_password: connection.has_user(),
        })
    }
}
