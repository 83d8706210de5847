//! The rule by which all reports group keys: `du`, `top`, `doctor --writers` and the quota log message.
//!
//! Invariant: a group is named by a prefix of its keys, and depends on nothing but the key.

/// Maximum length of a group's name, or of the part that [`group_below`] adds to a prefix.
pub const MAX_GROUP_BYTES: usize = 128;

/// Returns the prefix that names a key's group.
///
/// This is normally the first two directories, which for Kubernetes are its `--etcd-prefix` and the resource. If the
/// second directory is an API group or `services`, the resource is in the third. If it looks like an ID instead,
/// which would put every object in a group of its own, it is left out. A key that has no directory is grouped by its
/// first word.
#[inline]
pub fn group(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(MAX_GROUP_BYTES)];
    let Some(first_dir_end) = directory_end(key, 1) else {
        return &key[..word_end(key)];
    };
    let Some(second_dir_end) = directory_end(key, first_dir_end) else {
        return &key[..first_dir_end];
    };
    let name = &key[first_dir_end..second_dir_end - 1];
    let is_plain = name.iter().all(|byte| *byte > b'9');
    if name == b"services" || (!is_plain && is_domain(name)) {
        &key[..directory_end(key, second_dir_end).unwrap_or(second_dir_end)]
    } else if !is_plain && is_id(name) {
        &key[..first_dir_end]
    } else {
        &key[..second_dir_end]
    }
}

/// Returns whether a name has several dot-separated labels, the last of which starts with a letter. This excludes IP
/// addresses.
fn is_domain(name: &[u8]) -> bool {
    let dot = name.iter().rposition(|byte| *byte == b'.');
    dot.and_then(|dot| name.get(dot + 1))
        .is_some_and(u8::is_ascii_alphabetic)
}

/// Returns whether a name starts with a digit or contains at least three digits. This excludes names such as `k8s` and
/// `v1beta1`.
fn is_id(name: &[u8]) -> bool {
    let mut digits = name.iter().filter(|byte| byte.is_ascii_digit());
    name.first().is_some_and(u8::is_ascii_digit) || digits.nth(2).is_some()
}

/// Returns a key's group in a report that is limited to the key's first `prefix_len` bytes. The group extends at least
/// to the [`first_level`].
pub fn group_below(key: &[u8], prefix_len: usize) -> &[u8] {
    let default_group = group(key);
    if prefix_len == 0 {
        return default_group;
    }
    &key[..default_group.len().max(first_level(key, prefix_len).len())]
}

/// Cuts a key or a group's name after the first directory that follows `prefix_len` bytes or, if there is none, after the
/// first word. Reports combine the groups that are too small to list under this name.
pub fn first_level(key: &[u8], prefix_len: usize) -> &[u8] {
    let Some(rest) = key.get(prefix_len..key.len().min(prefix_len + MAX_GROUP_BYTES)) else {
        return key;
    };
    &key[..prefix_len + directory_end(rest, 1).unwrap_or_else(|| word_end(rest))]
}

/// Returns the position after the first slash at or after `from`. This runs for every request, so it examines eight
/// bytes at a time.
#[inline]
fn directory_end(key: &[u8], from: usize) -> Option<usize> {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let mut rest = key.get(from..)?;
    while let Some((word, after)) = rest.split_first_chunk() {
        let word = u64::from_le_bytes(*word) ^ (ONES * u64::from(b'/'));
        // The lowest bit that is set belongs to the first zero byte.
        let zeros = word.wrapping_sub(ONES) & !word & (ONES << 7);
        if zeros != 0 {
            return Some(key.len() - rest.len() + zeros.trailing_zeros() as usize / 8 + 1);
        }
        rest = after;
    }
    let slash = rest.iter().position(|byte| *byte == b'/')?;
    Some(key.len() - rest.len() + slash + 1)
}

/// Returns the length of the first word, including the punctuation mark that ends it, if any.
fn word_end(key: &[u8]) -> usize {
    let end =
        (1..key.len()).find(|index| key[*index].is_ascii() && !key[*index].is_ascii_alphabetic());
    end.map_or(key.len(), |index| {
        index + usize::from(key[index].is_ascii_punctuation())
    })
}
