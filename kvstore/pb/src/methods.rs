//! Maps the request types of etcd's API to their gRPC methods.

use std::fmt::Debug;

use prost::Message;

use crate::{etcdserverpb::*, nodebinpb::*, v3lockpb::*};

/// A request type that belongs to a gRPC method.
pub trait Method: Message + Clone + Debug + Default + 'static {
    /// The method's gRPC path.
    const PATH: &'static str;
    /// The response type. For a streaming method, this is the type of each message.
    type Response: Message + Debug + Default + 'static;

    /// Returns a mutable reference to the response header.
    fn header(response: &mut Self::Response) -> &mut Option<ResponseHeader>;
}

/// Implements [`Method`] for the table rows marked `impl`.
macro_rules! methods {
    (- $($_row:tt)*) => {};
    (impl $path:literal $request:ident $response:ident) => {
        impl Method for $request {
            const PATH: &'static str = $path;
            type Response = $response;

            fn header(response: &mut $response) -> &mut Option<ResponseHeader> {
                &mut response.header
            }
        }
    };
    ($($path:literal $_t:ident $_b:ident $_l:ident $_e:ident $_k:ident $_r:ident $impl:tt $request:ident $response:ident $_handler:tt $_routes:tt)*) => {
        $(methods!($impl $path $request $response);)*
    };
}

with_method_table!(methods);
