//! Presents a certificate to webpki, which refuses two forms that Go accepts: version 1, and certificates of an authority
//! that identify a client or server.
//!
//! webpki then gets a copy in version 3 without the mark of an authority. All other fields stay as they are, and the
//! signature is verified over the original. So webpki still builds the chain and checks names, times and usage.

use std::borrow::Cow;

use rustls::{
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{
        AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
    },
};
use x509_cert::{
    der::{
        self, Decode, Encode, Tag, TagNumber, Tagged,
        asn1::{Any, ObjectIdentifier},
    },
    ext::{Extension, pkix::BasicConstraints},
};

const BASIC_CONSTRAINTS: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.19");
/// The field with the version, which version 1 lacks.
const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];
/// The number of fields in version 1: from the serial number to the key.
const FIELDS_OF_VERSION_1: usize = 6;
/// The field with the extensions.
const EXTENSIONS: Tag = Tag::ContextSpecific {
    constructed: true,
    number: TagNumber(3),
};

/// The certificate of the other side in a form that webpki reads.
#[derive(Debug)]
pub(super) struct EndEntity<'a> {
    pub(super) certificate: Cow<'a, CertificateDer<'a>>,
    /// The signed part of the original, if `certificate` is a copy.
    original: Option<SignedPart>,
}

#[derive(Debug)]
struct SignedPart {
    original: Vec<u8>,
    copy: Vec<u8>,
}

impl<'a> EndEntity<'a> {
    /// A certificate that cannot be read is left to webpki, which refuses it.
    pub(super) fn new(certificate: &'a CertificateDer<'a>) -> EndEntity<'a> {
        match copied(certificate) {
            Ok(Some((copy, original))) => EndEntity {
                certificate: Cow::Owned(copy),
                original: Some(original),
            },
            Ok(None) | Err(_) => EndEntity {
                certificate: Cow::Borrowed(certificate),
                original: None,
            },
        }
    }

    /// The algorithms by which webpki must verify the certificates of this chain.
    pub(super) fn algorithms<'b>(
        &'b self,
        supported: &WebPkiSupportedAlgorithms,
    ) -> Vec<OfOriginal<'b>> {
        let all = supported.all.iter();
        all.map(|algorithm| OfOriginal {
            algorithm: *algorithm,
            part: self.original.as_ref(),
        })
        .collect()
    }
}

/// Returns `None` if webpki can judge the certificate as it is.
fn copied(
    certificate: &CertificateDer<'_>,
) -> der::Result<Option<(CertificateDer<'static>, SignedPart)>> {
    let mut parts = Vec::<Any>::from_der(certificate)?;
    let Some(signed) = parts.first_mut() else {
        return Ok(None);
    };
    let original = signed.to_der()?;
    let mut fields = Vec::<Any>::from_der(&original)?;
    let is_changed = if fields.len() == FIELDS_OF_VERSION_1 {
        fields.insert(0, Any::from_der(VERSION_3)?);
        true
    } else {
        unmark_authority(&mut fields)?
    };
    if !is_changed {
        return Ok(None);
    }
    let copy = fields.to_der()?;
    *signed = Any::from_der(&copy)?;
    let certificate = CertificateDer::from(parts.to_der()?);
    Ok(Some((certificate, SignedPart { original, copy })))
}

/// Removes the extension that marks an authority. Returns false and changes nothing without exactly one such mark.
fn unmark_authority(fields: &mut [Any]) -> der::Result<bool> {
    let field = fields.last_mut();
    let Some(field) = field.filter(|field| field.tag() == EXTENSIONS) else {
        return Ok(false);
    };
    let extensions = Vec::<Extension>::from_der(field.value())?;
    let is_mark = |extension: &Extension| extension.extn_id == BASIC_CONSTRAINTS;
    let (marks, others): (Vec<_>, Vec<_>) = extensions.into_iter().partition(is_mark);
    let [mark] = &marks[..] else { return Ok(false) };
    if !BasicConstraints::from_der(mark.extn_value.as_bytes())?.ca {
        return Ok(false);
    }
    *field = Any::new(EXTENSIONS, others.to_der()?)?;
    Ok(true)
}

/// Verifies the signature of a copy over the original, and all others as they are.
#[derive(Debug)]
pub(super) struct OfOriginal<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    part: Option<&'a SignedPart>,
}

impl SignatureVerificationAlgorithm for OfOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = match self.part {
            Some(part) if part.copy == message => &part.original,
            _ => message,
        };
        self.algorithm
            .verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}
