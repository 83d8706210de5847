//! Random distributions of value lengths. `cargo xtask interop database` uses them too.

use std::ops::RangeInclusive;

use rand::RngExt;

/// etcd's default maximum request size, in bytes.
const MAX_REQUEST_BYTES: usize = 3 << 19;
const PAGE_SIZE: usize = 4096;

/// One to three ranges from which value lengths are sampled.
#[derive(Debug)]
pub(crate) struct SizeMix(Vec<RangeInclusive<usize>>);

impl SizeMix {
    pub(crate) fn generate(random: &mut impl RngExt) -> SizeMix {
        let range_count = random.random_range(1..=3);
        SizeMix(
            (0..range_count)
                .map(|_| random_length_range(random))
                .collect(),
        )
    }

    pub(crate) fn sample_length(&self, random: &mut impl RngExt) -> usize {
        let range = &self.0[random.random_range(0..self.0.len())];
        random.random_range(range.clone())
    }
}

fn random_length_range(random: &mut impl RngExt) -> RangeInclusive<usize> {
    let length = (MAX_REQUEST_BYTES as f64).powf(random.random_range(0.3..1.0)) as usize;
    match random.random_range(0..6) {
        0 => 0..=length,
        1 => length..=length,
        2 => length * 9 / 10..=length,
        3 => PAGE_SIZE / 2..=random.random_range(PAGE_SIZE..8 * PAGE_SIZE),
        // Lengths at which one or two rows end close to a page boundary.
        _ => {
            let boundary = random.random_range(1..12) * PAGE_SIZE / 2;
            boundary - 120..=boundary + random.random_range(0..80)
        }
    }
}
