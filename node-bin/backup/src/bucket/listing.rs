//! Removes objects with unusual names from an S3 listing before `object_store` parses it.
//!
//! S3 allows any object name, but `object_store` rejects names that contain a control character or a path segment that
//! is empty, `.` or `..`. One such name makes it reject a whole page of the listing, including the continuation token.
//! No backup object has such a name.

use object_store::path::Path;

use super::failure::xml_element;

const START: &str = "<Contents>";
const END: &str = "</Contents>";

/// Whether a request with this query is a ListObjectsV2.
pub(super) fn is_listing(query: &str) -> bool {
    query.split('&').any(|pair| pair == "list-type=2")
}

/// Returns a page of a listing without the objects whose names are not valid paths. Searching for tags as plain text is
/// safe, because a `<` in a name is always escaped.
pub fn without_invalid_names(page: &str) -> String {
    let mut filtered = String::with_capacity(page.len());
    let mut rest = page;
    while let Some((before, after)) = rest.split_once(START)
        && let Some((object, after)) = after.split_once(END)
    {
        filtered += before;
        if xml_element(object, "Key").is_some_and(|name| is_valid(&name)) {
            filtered.extend([START, object, END]);
        }
        rest = after;
    }
    filtered + rest
}

/// Returns whether `name` is a valid `object_store` path.
fn is_valid(name: &str) -> bool {
    // Parsing would drop a trailing slash, and so turn a directory marker into the name of an object.
    !name.ends_with('/') && Path::parse(name).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_names_and_the_continuation_token_are_kept() {
        let page = |names: &[&str]| {
            let objects = names
                .iter()
                .map(|name| format!("{START}<Key>{name}</Key>{END}"));
            let objects: String = objects.collect();
            format!("<R>{objects}<NextContinuationToken>a//b</NextContinuationToken></R>")
        };
        let mixed = page(&[
            "a//b",
            "it&#39;s/a",
            "a/../b",
            "a&#xD;",
            "a&amp;#1;",
            "a&#1;",
            "a/",
        ]);
        assert_eq!(
            without_invalid_names(&mixed),
            page(&["it&#39;s/a", "a&amp;#1;"])
        );
    }
}
