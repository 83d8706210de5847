//! Interprets a name server's response.

use std::{io, net::IpAddr};

use domain::{
    base::{Message, RecordHeader, Rtype, iana::OptRcode, wire::ParseError},
    dep::octseq::Parser,
    rdata::{A, Aaaa, Ptr, Srv},
};

use super::name::is_domain_name;

/// A response with at least one record of the requested type.
///
/// Owner names and CNAME records are ignored, because a recursive server has already followed the aliases.
pub(super) struct Answer(Message<Vec<u8>>);

impl Answer {
    /// Returns `None` if the records definitely do not exist, and an error if the next server should be asked.
    pub(super) fn from_response(
        response: Message<Vec<u8>>,
        record_type: Rtype,
    ) -> io::Result<Option<Answer>> {
        let header = response.header();
        let counts = response.header_counts();
        let is_empty = counts.ancount() == 0 && counts.arcount() == 0;
        match response.opt_rcode() {
            OptRcode::NXDOMAIN => Ok(None),
            OptRcode::NOERROR if is_empty && !header.aa() && !header.ra() => {
                Err(io::Error::other("recursion is not available"))
            }
            OptRcode::NOERROR => {
                let found = has_record(&response, record_type).map_err(malformed)?;
                Ok(found.then_some(Answer(response)))
            }
            code => Err(io::Error::other(format!("responded with {code}"))),
        }
    }

    /// The addresses up to the first malformed record. Some servers exceed the UDP size limit without setting the
    /// truncation flag, and the addresses that did arrive are still usable.
    pub(super) fn addresses(&self) -> io::Result<Vec<IpAddr>> {
        let section = self.0.answer().map_err(malformed)?;
        let v4 = section.limit_to::<A>().map_while(Result::ok);
        let v6 = section.limit_to::<Aaaa>().map_while(Result::ok);
        let mut addresses: Vec<_> = v4.map(|record| record.data().addr().into()).collect();
        addresses.extend(v6.map(|record| IpAddr::from(record.data().addr())));
        if addresses.is_empty() {
            return Err(malformed(ParseError::form_error("invalid address record")));
        }
        Ok(addresses)
    }

    /// The host and port of each SRV record. One invalid record is an error, because a partial list of members would
    /// bootstrap a different cluster.
    pub(super) fn services(&self) -> io::Result<Vec<(String, u16)>> {
        let section = self.0.answer().map_err(malformed)?;
        let services = section.limit_to::<Srv<_>>().map(|record| {
            let record = record.map_err(malformed)?.into_data();
            let host = record.target().to_string();
            if !record.target().is_root() && !is_domain_name(&host) {
                return Err(io::Error::other(format!(
                    "invalid host name \"{host}\" in an SRV record"
                )));
            }
            Ok((host, record.port()))
        });
        services.collect()
    }

    /// The name in each PTR record.
    pub(super) fn names(&self) -> io::Result<Vec<String>> {
        let section = self.0.answer().map_err(malformed)?;
        section
            .limit_to::<Ptr<_>>()
            .map(|record| Ok(record.map_err(malformed)?.data().ptrdname().to_string()))
            .collect()
    }
}

/// Checks only the record headers. A server that has the record has answered, even if the record's data is cut short.
fn has_record(response: &Message<Vec<u8>>, record_type: Rtype) -> Result<bool, ParseError> {
    let mut parser = Parser::from_ref(response.as_slice());
    parser.seek(response.answer()?.pos())?;
    for _ in 0..response.header_counts().ancount() {
        let header = RecordHeader::parse_ref(&mut parser)?;
        if header.rtype() == record_type {
            return Ok(true);
        }
        parser.advance(header.rdlen().into())?;
    }
    Ok(false)
}

fn malformed(error: ParseError) -> io::Error {
    io::Error::other(format!("malformed DNS response: {error}"))
}
