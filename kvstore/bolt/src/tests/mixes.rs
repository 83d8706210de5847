//! Drawn mixes of the lengths of values. `cargo xtask interop database` uses them too.

use std::ops::RangeInclusive;

use rand::Rng;

/// etcd's largest request by default, in bytes.
const LARGEST: usize = 3 << 19;
const PAGE: usize = 4096;

/// One to three kinds of values, each with its lengths.
#[derive(Debug)]
pub(crate) struct Mix(Vec<RangeInclusive<usize>>);

impl Mix {
    pub(crate) fn draw(random: &mut impl Rng) -> Mix {
        let kinds = random.random_range(1..=3);
        Mix((0..kinds).map(|_| kind(random)).collect())
    }

    pub(crate) fn length(&self, random: &mut impl Rng) -> usize {
        let kind = &self.0[random.random_range(0..self.0.len())];
        random.random_range(kind.clone())
    }
}

fn kind(random: &mut impl Rng) -> RangeInclusive<usize> {
    let any = (LARGEST as f64).powf(random.random_range(0.3..1.0)) as usize;
    match random.random_range(0..6) {
        0 => 0..=any,
        1 => any..=any,
        2 => any * 9 / 10..=any,
        3 => PAGE / 2..=random.random_range(PAGE..8 * PAGE),
        // One row or two end near the end of a page.
        _ => {
            let edge = random.random_range(1..12) * PAGE / 2;
            edge - 120..=edge + random.random_range(0..80)
        }
    }
}
