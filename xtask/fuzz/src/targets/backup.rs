//! Fuzzes the readers for continuous backups.

use node_backup::{
    Identities, Info, Name, decode_delta, decode_records, unseal, without_invalid_names,
};

/// The input is an object name, a newline, and bytes. The bytes are read both as a stored object and as an object's
/// content.
pub fn backup(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == b'\n');
    let text = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let (Some(name), Some(bytes)) = (Name::parse(&text), parts.next()) else {
        return;
    };
    assert_eq!(name.to_string(), text);
    let _ = unseal(name, bytes, &Identities::default(), &mut |_| Ok(()));
    match name {
        Name::Info(_) => drop(Info::parse(name, bytes)),
        Name::Segment(history, segment) => {
            let intact_records =
                decode_records(history, segment, bytes.to_vec().into()).map_while(Result::ok);
            for (record, index) in intact_records.zip(segment.first..) {
                assert_eq!(record.entry.index, index);
                kvstore::salvage::decode_request(&record.entry);
            }
        }
        // Databases are covered by the `bolt` target.
        Name::Base(..) => {}
    }
}

/// The input is a chunk size, the parent's length, and the content of a delta. The result must not depend on the chunk
/// size.
pub fn delta(data: &[u8]) {
    if let [chunk_bytes, parent_bytes, content @ ..] = data {
        assert_eq!(
            apply(content, *parent_bytes, usize::from(*chunk_bytes).max(1)),
            apply(content, *parent_bytes, usize::MAX)
        );
    }
}

/// Applies a delta to a parent that consists of dots.
fn apply(content: &[u8], parent_bytes: u8, chunk_bytes: usize) -> Option<Vec<u8>> {
    let mut file = vec![b'.'; usize::from(parent_bytes)];
    let chunks = content.chunks(chunk_bytes);
    let length = decode_delta(chunks, parent_bytes.into(), |offset, bytes| {
        let start = offset as usize;
        assert!(start <= file.len(), "a write leaves a hole");
        let end = start + bytes.len();
        file.resize(end.max(file.len()), 0);
        file[start..end].copy_from_slice(bytes);
    })?;
    Some(file[..length as usize].to_vec())
}

/// Fuzzes the filter for a page of an S3 listing. Whatever the input contains, filtering must keep the valid object
/// before it and the token after it.
pub fn s3_listing(data: &[u8]) {
    let object = "<Contents><Key>a/b</Key></Contents>";
    let token = "<NextContinuationToken>a//b</NextContinuationToken>";
    let page = [object, &String::from_utf8_lossy(data), token].concat();
    let filtered = without_invalid_names(&page);
    assert!(filtered.starts_with(object) && filtered.ends_with(token));
    assert!(filtered.len() <= page.len());
}

#[cfg(test)]
mod tests {
    use super::{super::super::seeds::samples::DELTA, *};

    #[test]
    fn the_delta_seed_is_accepted() {
        assert_eq!(apply(&DELTA[2..], DELTA[1], 1).unwrap(), b".ab.....xyz");
    }
}
