//! Shims that keep the API of earlier releases working. The workspace does not call them.

/// The workspace itself uses `transport_http_net`'s DNS client.
#[doc(hidden)]
pub mod resolv_conf {
    use domain::resolv::StubResolver;
    use transport_http_net::internal::system_settings;

    /// A resolver with the settings in `/etc/resolv.conf`. Blocks.
    pub fn system_resolver() -> StubResolver {
        StubResolver::from_conf(system_settings())
    }
}
