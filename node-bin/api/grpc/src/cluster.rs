//! The Cluster service, which lists members and changes the membership (etcd: v3rpc/member.go).
//!
//! The service validates peer URLs and checks permissions, and the running member carries out the change. Response
//! headers have no revision, because membership is not part of the store's history.

use kvstore::{
    ApplyError,
    membership::Member,
    pb::etcdserverpb::{
        Member as MemberMessage, MemberAddRequest, MemberAddResponse, MemberListRequest,
        MemberListResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest,
        MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
    },
};
use node_config::Url;
use node_member_core::backend::ServerBackend;
use transport_core::MemberId;

use super::{error::Result, services::Rpc};

impl<B: ServerBackend> Rpc<'_, B> {
    /// Adds a member.
    pub async fn member_add(&self, request: MemberAddRequest) -> Result<MemberAddResponse> {
        let mut urls = parse_peer_urls(&request.peer_urls)?;
        urls.sort();
        self.admin().await?;
        let (member, members) = self.backend.member_add(urls, request.is_learner).await?;
        Ok(MemberAddResponse {
            header: Some(self.backend.header()),
            member: Some(member_to_pb(&member)),
            members: members_to_pb(&members),
        })
    }

    /// Removes a member.
    pub async fn member_remove(
        &self,
        request: MemberRemoveRequest,
    ) -> Result<MemberRemoveResponse> {
        self.admin().await?;
        let members = self.backend.member_remove(MemberId(request.id)).await?;
        Ok(MemberRemoveResponse {
            header: Some(self.backend.header()),
            members: members_to_pb(&members),
        })
    }

    /// Updates a member's peer URLs. They are validated like those of a new member, because etcd members crash on URLs
    /// that they cannot parse.
    pub async fn member_update(
        &self,
        request: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse> {
        let urls = parse_peer_urls(&request.peer_urls)?;
        self.admin().await?;
        let id = MemberId(request.id);
        let members = self.backend.member_update(id, urls).await?;
        Ok(MemberUpdateResponse {
            header: Some(self.backend.header()),
            members: members_to_pb(&members),
        })
    }

    /// Lists the members, with a linearizable read if requested.
    pub async fn member_list(&self, request: MemberListRequest) -> Result<MemberListResponse> {
        if request.linearizable {
            self.backend.wait_linearizable().await?;
        }
        self.user().await?;
        Ok(MemberListResponse {
            header: Some(self.backend.header()),
            members: members_to_pb(&self.backend.reader().members()),
        })
    }

    /// Promotes a learner to a voter.
    pub async fn member_promote(
        &self,
        request: MemberPromoteRequest,
    ) -> Result<MemberPromoteResponse> {
        self.admin().await?;
        let id = MemberId(request.id);
        let members = self.backend.member_promote(id, self.client.token()).await?;
        Ok(MemberPromoteResponse {
            header: Some(self.backend.header()),
            members: members_to_pb(&members),
        })
    }
}

/// Parses peer URLs with the rules of etcd's `types.NewURLs`: there must be at least one, and each must have a host and
/// port but no path.
fn parse_peer_urls(texts: &[String]) -> Result<Vec<Url>> {
    let urls: Result<Vec<Url>, _> = texts.iter().map(|text| text.parse()).collect();
    match urls {
        Ok(urls) if !urls.is_empty() => Ok(urls),
        _ => Err(ApplyError::MemberBadUrls.into()),
    }
}

fn members_to_pb(members: &[Member]) -> Vec<MemberMessage> {
    members.iter().map(member_to_pb).collect()
}

fn member_to_pb(member: &Member) -> MemberMessage {
    MemberMessage {
        id: member.id.0,
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_need_host_and_port() {
        for invalid in [
            &[][..],
            &["localhost:2380"],
            &["http://a:1", "http://b"],
            &["http://a:1/"],
            &["ftp://a:1"],
            &[""],
        ] {
            let texts: Vec<String> = invalid.iter().map(|text| text.to_string()).collect();
            assert_eq!(
                parse_peer_urls(&texts),
                Err(ApplyError::MemberBadUrls.into()),
                "{invalid:?}"
            );
        }
        let valid = ["http://b:1".to_string(), " https://[::1]:2380".to_string()];
        let urls = parse_peer_urls(&valid).unwrap();
        assert_eq!(urls[1].to_string(), "https://[::1]:2380");
    }
}
