//! A minimal DER reader.
//!
//! The `x509_cert` types are incompatible with Go's rules: they reject the long object identifiers used in enterprise
//! CA policies, and they reorder the components of a name.

use std::time::Duration;

use jiff::civil::{DateTime, date};
use x509_cert::der::{
    Decode, Encode,
    asn1::{Any, AnyRef},
};

pub(super) const BOOLEAN: u8 = 1;
pub(super) const INTEGER: u8 = 2;
pub(super) const BIT_STRING: u8 = 3;
pub(super) const OCTET_STRING: u8 = 4;
const OBJECT_IDENTIFIER: u8 = 6;
pub(super) const UTC_TIME: u8 = 0x17;
pub(super) const GENERALIZED_TIME: u8 = 0x18;
pub(super) const SEQUENCE: u8 = 0x30;
pub(super) const SET: u8 = 0x31;
/// Tag base for a primitive context-specific field. Add the field number.
pub(super) const CONTEXT_PRIMITIVE: u8 = 0x80;
/// Tag base for a constructed context-specific field. Add the field number.
pub(super) const CONTEXT_CONSTRUCTED: u8 = 0xa0;

/// A cursor over the unread elements. Methods return `None` on malformed input.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DerReader<'a>(pub(super) &'a [u8]);

impl<'a> DerReader<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn peek_tag_is(&self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// Reads the tag and the content of the next element.
    pub(super) fn read_any(&mut self) -> Option<(u8, &'a [u8])> {
        // Go rejects tags of more than one byte.
        let tag = *self.0.first().filter(|tag| *tag & 0x1f != 0x1f)?;
        let (element, rest) = AnyRef::from_der_partial(self.0).ok()?;
        self.0 = rest;
        Some((tag, element.value()))
    }

    /// Reads the next element and returns its full encoding, including the tag and length.
    pub(super) fn read_raw(&mut self) -> Option<&'a [u8]> {
        let before = self.0;
        self.read_any()?;
        Some(&before[..before.len() - self.0.len()])
    }

    /// Reads a date as the time since the Unix epoch. Earlier dates, such as Go's zero time in year 1, are clamped to
    /// the epoch.
    ///
    /// RFC 5280 requires seconds and UTC. Like Go, this also accepts a time zone offset, and a `UTCTime` without seconds.
    pub(super) fn time(&mut self) -> Option<Duration> {
        let (tag, text) = self.read_any()?;
        let (digits, zone) = text.split_at(text.iter().position(|byte| !byte.is_ascii_digit())?);
        let (year, [month, day, hour, minute, second]) = match (tag, &digit_pairs(digits)?[..]) {
            (UTC_TIME, &[year, month, day, hour, minute, ref second @ ..]) if second.len() < 2 => {
                let century = if year < 50 { 2000 } else { 1900 };
                let second = second.first().copied().unwrap_or(0);
                (
                    century + i16::from(year),
                    [month, day, hour, minute, second],
                )
            }
            (GENERALIZED_TIME, &[century, year, ref rest @ ..]) => (
                i16::from(century) * 100 + i16::from(year),
                rest.try_into().ok()?,
            ),
            _ => return None,
        };
        let local = DateTime::new(year, month, day, hour, minute, second, 0).ok()?;
        let seconds =
            local.duration_since(date(1970, 1, 1).into()).as_secs() - offset_seconds(zone)?;
        Some(Duration::from_secs(seconds.try_into().unwrap_or(0)))
    }

    /// Reads a `BIT STRING` that has no unused bits.
    pub(super) fn bit_string(&mut self) -> Option<&'a [u8]> {
        self.read(BIT_STRING)?.0.strip_prefix(&[0])
    }

    /// Reads the next element, which must have this tag.
    pub(super) fn read(&mut self, tag: u8) -> Option<DerReader<'a>> {
        let (found, content) = self.read_any()?;
        (found == tag).then_some(DerReader(content))
    }

    /// Reads the next element if it has this tag, and returns empty content otherwise.
    pub(super) fn optional(&mut self, tag: u8) -> Option<DerReader<'a>> {
        if self.peek_tag_is(tag) {
            self.read(tag)
        } else {
            Some(DerReader::default())
        }
    }

    /// Reads a boolean, which is false if it is absent.
    pub(super) fn optional_bool(&mut self) -> Option<bool> {
        if !self.peek_tag_is(BOOLEAN) {
            return Some(false);
        }
        match self.read(BOOLEAN)?.0 {
            [0] => Some(false),
            [0xff] => Some(true),
            _ => None,
        }
    }

    /// Reads an integer of any length, which must be minimally encoded.
    pub(super) fn big_integer(&mut self, tag: u8) -> Option<&'a [u8]> {
        match self.read(tag)?.0 {
            [] | [0, 0..=0x7f, ..] | [0xff, 0x80..=0xff, ..] => None,
            bytes => Some(bytes),
        }
    }

    pub(super) fn integer(&mut self, tag: u8) -> Option<i64> {
        let bytes = self.big_integer(tag).filter(|bytes| bytes.len() <= 8)?;
        let sign = -i64::from(bytes[0] >> 7);
        let append = |number: i64, byte: &u8| number << 8 | i64::from(*byte);
        Some(bytes.iter().fold(sign, append))
    }

    /// Reads an object identifier whose arcs fit in 31 bits, and returns its bytes.
    pub(super) fn oid(&mut self) -> Option<&'a [u8]> {
        let bytes = self.long_oid()?;
        let fits = |arc: &[u8]| arc.len() < 5 || (arc.len() == 5 && arc[0] <= 0x87);
        let mut arcs = bytes.split_inclusive(|byte| *byte < 0x80);
        arcs.all(fits).then_some(bytes)
    }

    /// Reads an object identifier with arcs of any size. Go accepts these only for policies.
    pub(super) fn long_oid(&mut self) -> Option<&'a [u8]> {
        let bytes = self.read(OBJECT_IDENTIFIER)?.0;
        let mut arcs = bytes.split_inclusive(|byte| *byte < 0x80);
        (*bytes.last()? < 0x80 && arcs.all(|arc| arc[0] != 0x80)).then_some(bytes)
    }

    /// Calls `read` until no element is left.
    pub(super) fn for_each(mut self, mut read: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        while !self.is_empty() {
            read(&mut self)?;
        }
        Some(())
    }
}

/// Encodes one element.
pub(super) fn encode_element(tag: u8, content: &[u8]) -> Option<Vec<u8>> {
    let tag = Decode::from_der(&[tag]).ok()?;
    Any::new(tag, content).ok()?.to_der().ok()
}

/// The object identifier at the start of an `AlgorithmIdentifier`'s content.
pub(super) fn algorithm_oid(algorithm: &[u8]) -> Option<&[u8]> {
    DerReader(algorithm).oid()
}

pub(super) fn without_leading_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

/// Parses text as a sequence of two-digit decimal numbers.
fn digit_pairs(text: &[u8]) -> Option<Vec<i8>> {
    let number = |pair: &[u8]| match *pair {
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => {
            ((tens - b'0') * 10 + (ones - b'0')).try_into().ok()
        }
        _ => None,
    };
    text.chunks(2).map(number).collect()
}

/// Parses a time zone such as `Z` or `+0130`. Go accepts only `Z` for UTC.
fn offset_seconds(zone: &[u8]) -> Option<i64> {
    let (sign, digits) = match zone {
        b"Z" => return Some(0),
        [b'+', digits @ ..] => (1, digits),
        [b'-', digits @ ..] => (-1, digits),
        _ => return None,
    };
    match digit_pairs(digits)?[..] {
        [0, 0] => None,
        [hours @ 0..=24, minutes @ 0..=59] => {
            Some(sign * (i64::from(hours) * 3600 + i64::from(minutes) * 60))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_oid_accepts_arcs_beyond_31_bits() {
        let largest = DerReader(&[6, 6, 0x69, 0x87, 0xff, 0xff, 0xff, 0x7f]);
        let too_large = DerReader(&[6, 6, 0x69, 0x88, 0x80, 0x80, 0x80, 0]);
        assert!({ largest }.oid().is_some());
        assert!({ too_large }.oid().is_none());
        assert!({ too_large }.long_oid().is_some());
    }
}
