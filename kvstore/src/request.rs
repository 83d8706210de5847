//! The requests carried by raft entries.

use bytes::{Bytes, BytesMut};
use prost::Message;

use crate::pb::{
    etcdserverpb::{self as pb, InternalRaftRequest, RequestHeader},
    membershippb,
};

/// Defines the request types. Each row gives the `InternalRaftRequest` field and its number, the enum variant and its
/// message type, and the operation name used in etcd's metrics.
macro_rules! requests {
    ($($field:ident = $number:literal => $variant:ident($message:ty), $name:literal;)*) => {
        /// A v3 request from a raft entry. This enum is used instead of [`InternalRaftRequest`], which is about 2 KB
        /// and therefore expensive to move.
        #[derive(Clone, Debug, PartialEq)]
        #[allow(missing_docs)]
        #[non_exhaustive]
        pub enum Request {
            $($variant($message),)*
        }

        impl Request {
            /// Extracts the request from an entry's message. Returns `None` if this version does not recognize it.
            pub fn new(message: InternalRaftRequest) -> Option<Request> {
                $(if let Some(request) = message.$field {
                    return Some(Request::$variant(request));
                })*
                None
            }

            /// Encodes this request and `header` as an entry payload, in ascending field number order.
            pub fn encode(&self, header: &RequestHeader) -> Bytes {
                match self {
                    $(Request::$variant(request) => encode($number, request, header),)*
                }
            }

            /// Returns the operation's name in etcd's metrics.
            pub(crate) fn name(&self) -> &'static str {
                match self {
                    $(Request::$variant(_) => $name,)*
                }
            }
        }
    };
}

requests! {
    cluster_version_set = 1300 => ClusterVersionSet(membershippb::ClusterVersionSetRequest), "ClusterVersionSet";
    cluster_member_attr_set = 1301 => ClusterMemberAttrSet(membershippb::ClusterMemberAttrSetRequest), "ClusterMemberAttrSet";
    downgrade_info_set = 1302 => DowngradeInfoSet(membershippb::DowngradeInfoSetRequest), "DowngradeInfoSet";
    downgrade_version_test = 9900 => DowngradeVersionTest(pb::DowngradeVersionTestRequest), "DowngradeVersionTest";
    range = 3 => Range(pb::RangeRequest), "Range";
    put = 4 => Put(pb::PutRequest), "Put";
    delete_range = 5 => DeleteRange(pb::DeleteRangeRequest), "DeleteRange";
    txn = 6 => Txn(pb::TxnRequest), "Txn";
    compaction = 7 => Compaction(pb::CompactionRequest), "Compaction";
    lease_grant = 8 => LeaseGrant(pb::LeaseGrantRequest), "LeaseGrant";
    lease_revoke = 9 => LeaseRevoke(pb::LeaseRevokeRequest), "LeaseRevoke";
    lease_checkpoint = 11 => LeaseCheckpoint(pb::LeaseCheckpointRequest), "LeaseCheckpoint";
    alarm = 10 => Alarm(pb::AlarmRequest), "Alarm";
    authenticate = 1012 => Authenticate(pb::InternalAuthenticateRequest), "Authenticate";
    auth_enable = 1000 => AuthEnable(pb::AuthEnableRequest), "AuthEnable";
    auth_disable = 1011 => AuthDisable(pb::AuthDisableRequest), "AuthDisable";
    auth_status = 1013 => AuthStatus(pb::AuthStatusRequest), "unknown";
    auth_user_add = 1100 => AuthUserAdd(pb::AuthUserAddRequest), "AuthUserAdd";
    auth_user_delete = 1101 => AuthUserDelete(pb::AuthUserDeleteRequest), "AuthUserDelete";
    auth_user_change_password = 1103 => AuthUserChangePassword(pb::AuthUserChangePasswordRequest), "AuthUserChangePassword";
    auth_user_grant_role = 1104 => AuthUserGrantRole(pb::AuthUserGrantRoleRequest), "AuthUserGrantRole";
    auth_user_get = 1102 => AuthUserGet(pb::AuthUserGetRequest), "AuthUserGet";
    auth_user_revoke_role = 1105 => AuthUserRevokeRole(pb::AuthUserRevokeRoleRequest), "AuthUserRevokeRole";
    auth_role_add = 1200 => AuthRoleAdd(pb::AuthRoleAddRequest), "AuthRoleAdd";
    auth_role_grant_permission = 1203 => AuthRoleGrantPermission(pb::AuthRoleGrantPermissionRequest), "AuthRoleGrantPermission";
    auth_role_get = 1202 => AuthRoleGet(pb::AuthRoleGetRequest), "AuthRoleGet";
    auth_role_revoke_permission = 1204 => AuthRoleRevokePermission(pb::AuthRoleRevokePermissionRequest), "AuthRoleRevokePermission";
    auth_role_delete = 1201 => AuthRoleDelete(pb::AuthRoleDeleteRequest), "AuthRoleDelete";
    auth_user_list = 1106 => AuthUserList(pb::AuthUserListRequest), "AuthUserList";
    auth_role_list = 1107 => AuthRoleList(pb::AuthRoleListRequest), "AuthRoleList";
}

/// Field number of the header in `InternalRaftRequest`.
const HEADER: u32 = 100;

/// Maximum size in bytes of an embedded message's tag and length prefix.
const MAX_PREFIX: usize = 2 + 10;

fn encode(field: u32, request: &impl Message, header: &RequestHeader) -> Bytes {
    let length = request.encoded_len();
    let header_length = header.encoded_len();
    let mut data = BytesMut::with_capacity(length + header_length + 2 * MAX_PREFIX);
    if field < HEADER {
        append_field(field, request, length, &mut data);
    }
    append_field(HEADER, header, header_length, &mut data);
    if field > HEADER {
        append_field(field, request, length, &mut data);
    }
    data.freeze()
}

/// Appends a message as a length-delimited field.
fn append_field(field: u32, message: &impl Message, length: usize, data: &mut BytesMut) {
    const LENGTH_DELIMITED: u32 = 2;
    for varint in [(field << 3 | LENGTH_DELIMITED) as usize, length] {
        // This cannot fail, because a `BytesMut` grows as needed.
        let _ = prost::encode_length_delimiter(varint, data);
    }
    message.encode_raw(data);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::etcdserverpb::{
        AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseRevokeRequest, PutRequest,
        RequestOp, TxnRequest, request_op,
    };

    #[test]
    fn request_encoding_matches_internal_raft_request() {
        let header = RequestHeader {
            id: u64::MAX,
            username: "root".into(),
            auth_revision: 300,
        };
        let put = PutRequest {
            key: "k".into(),
            value: vec![7; 300].into(),
            lease: -1,
            ..Default::default()
        };
        let delete = DeleteRangeRequest {
            key: "a".into(),
            prev_kv: true,
            ..Default::default()
        };
        let txn = TxnRequest {
            success: vec![RequestOp {
                request: Some(request_op::Request::RequestPut(put.clone())),
            }],
            ..Default::default()
        };
        let compaction = CompactionRequest {
            revision: 5,
            physical: true,
        };
        let base = InternalRaftRequest {
            header: Some(header.clone()),
            ..Default::default()
        };
        let expected = [
            (
                Request::Put(put.clone()),
                InternalRaftRequest {
                    put: Some(put),
                    ..base.clone()
                },
            ),
            (
                Request::DeleteRange(delete.clone()),
                InternalRaftRequest {
                    delete_range: Some(delete),
                    ..base.clone()
                },
            ),
            (
                Request::Txn(txn.clone()),
                InternalRaftRequest {
                    txn: Some(txn),
                    ..base.clone()
                },
            ),
            (
                Request::Compaction(compaction),
                InternalRaftRequest {
                    compaction: Some(compaction),
                    ..base.clone()
                },
            ),
            // etcd also encodes a message that is present but empty.
            (
                Request::Alarm(AlarmRequest::default()),
                InternalRaftRequest {
                    alarm: Some(AlarmRequest::default()),
                    ..base
                },
            ),
        ];
        for (request, message) in expected {
            assert_eq!(request.encode(&header), message.encode_to_vec());
        }
    }

    /// This ensures that permissions are checked for the same operation before it is proposed and when it is applied.
    #[test]
    fn requests_round_trip_through_an_entry() {
        use Request::*;
        let requests = [
            Put(Default::default()),
            DeleteRange(Default::default()),
            Txn(Default::default()),
            Compaction(Default::default()),
            LeaseGrant(Default::default()),
            LeaseRevoke(LeaseRevokeRequest { id: 9 }),
            LeaseCheckpoint(Default::default()),
            Alarm(Default::default()),
            AuthEnable(Default::default()),
            AuthDisable(Default::default()),
            Authenticate(Default::default()),
            AuthUserAdd(Default::default()),
            AuthUserDelete(Default::default()),
            AuthUserChangePassword(Default::default()),
            AuthUserGrantRole(Default::default()),
            AuthUserRevokeRole(Default::default()),
            AuthRoleAdd(Default::default()),
            AuthRoleDelete(Default::default()),
            AuthRoleGrantPermission(Default::default()),
            AuthRoleRevokePermission(Default::default()),
            DowngradeInfoSet(Default::default()),
            ClusterVersionSet(Default::default()),
            ClusterMemberAttrSet(Default::default()),
        ];
        for request in requests {
            let header = RequestHeader {
                id: 7,
                ..Default::default()
            };
            let decoded = InternalRaftRequest::decode(request.encode(&header)).unwrap();
            assert_eq!(decoded.encode_to_vec(), request.encode(&header));
            assert_eq!(Request::new(decoded), Some(request));
        }
    }
}
