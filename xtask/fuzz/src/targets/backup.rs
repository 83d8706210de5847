//! The readers of a continuous backup.

use node_backup::{Identities, Info, Name, records, unseal};

/// A name, a line feed, and bytes. They are read as an object, and as the content of one.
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
            let whole = records(history, segment, bytes.to_vec().into()).map_while(Result::ok);
            for (record, index) in whole.zip(segment.first..) {
                assert_eq!(record.entry.index, index);
                kvstore::salvage::request_of(&record.entry);
            }
        }
        // The target `bolt` reads databases.
        Name::Base(..) => {}
    }
}
