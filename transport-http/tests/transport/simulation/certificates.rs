//! Certificates for the members of a simulation.
//!
//! The keys are Ed25519, whose signatures always have the same length. So the handshakes of two runs have the same
//! length too.

use rcgen::PKCS_ED25519;
use testkit::authority::{Authority, LEAF, Leaf, TlsFiles};
use transport_http::tls::TlsSettings;

use super::message::Id;

/// The host names of `network::host`, with the addresses that turmoil assigns.
const NAMES: [&[&str]; 5] = [
    &["m1", "192.168.0.1"],
    &["m2", "192.168.0.2"],
    &["m3", "192.168.0.3"],
    &["m4", "192.168.0.4"],
    &["m5", "192.168.0.5"],
];

/// The certificate files of all members, by number.
pub(crate) struct Certificates(Vec<TlsFiles>);

impl Certificates {
    pub(crate) fn new() -> Certificates {
        let authority = Authority::with_key_algorithm("simulation", &PKCS_ED25519);
        let key_algorithm = &PKCS_ED25519;
        let files = NAMES.map(|names| {
            TlsFiles::new(
                &authority,
                Leaf {
                    names,
                    key_algorithm,
                    ..LEAF
                },
            )
        });
        Certificates(files.into())
    }

    pub(crate) fn settings(&self, id: Id) -> TlsSettings {
        self.0[id as usize - 1].settings()
    }
}
