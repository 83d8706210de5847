//! The methods of etcd's API, by the types of their requests.

use std::fmt::Debug;

use prost::Message;

use crate::{etcdserverpb::*, v3lockpb::*};

/// A request, with its method.
pub trait Method: Message + Clone + Debug + Default + 'static {
    /// The path of the method.
    const PATH: &'static str;
    /// The response, or one of a stream.
    type Response: Message + Debug + Default + 'static;

    /// The header of a response.
    fn header(response: &mut Self::Response) -> &mut Option<ResponseHeader>;
}

/// Implements [`Method`] for the rows that say `impl`.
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
    ($($path:literal $_t:ident $_b:ident $_l:ident $_e:ident $_k:ident $_r:ident $impl:tt $request:ident $response:ident)*) => {
        $(methods!($impl $path $request $response);)*
    };
}

with_method_table!(methods);
