//! Sizes as etcd's tools print them (Go: dustin/go-humanize).

/// Formats a size with decimal units.
pub fn bytes(size: u64) -> String {
    let mut value = size as f64;
    let mut unit = "B";
    for larger in ["kB", "MB", "GB", "TB", "PB", "EB"] {
        if value < 1000.0 {
            break;
        }
        value /= 1000.0;
        unit = larger;
    }
    let rounded = (value * 10.0 + 0.5).floor() / 10.0;
    if size >= 10 && rounded < 10.0 {
        format!("{rounded:.1} {unit}")
    } else {
        format!("{rounded:.0} {unit}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_rounding_matches_go_humanize() {
        for (size, expected) in [
            (0, "0 B"),
            (9, "9 B"),
            (12, "12 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (4096, "4.1 kB"),
            (9999, "10 kB"),
            (20_480, "20 kB"),
            (2_500_000, "2.5 MB"),
            (8_700_000_000, "8.7 GB"),
        ] {
            assert_eq!(bytes(size), expected);
        }
    }
}
