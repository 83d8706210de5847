//! One module for each protobuf package.

pub mod authpb;
pub mod etcdserverpb;
pub mod leasepb;
pub mod membershippb;
pub mod mvccpb;
pub mod nodebinpb;
pub mod v3electionpb;
pub mod v3lockpb;
