//! Tests of the space rules over hours of simulated time.

use std::assert_matches;

use super::*;

const MB: u64 = 1 << 20;

/// A member with a quota of 1000 MB that retains 5 minutes of history.
struct Member {
    rules: Rules,
    usage: SpaceUsage,
    now: u64,
}

impl Member {
    fn new(size: u64, in_use: u64) -> Member {
        Member {
            rules: Rules::new(Limits {
                quota: Some(1000 * MB),
                auto_defrag: true,
                retention: 5 * MINUTE,
                retained_revisions: 0,
                routine_defrag_delay: 2 * MINUTE,
            }),
            usage: SpaceUsage {
                size: size * MB,
                in_use: in_use * MB,
                revision: 1,
                compacted: -1,
                ..SpaceUsage::default()
            },
            now: 0,
        }
    }

    /// Runs for `seconds`, calling `change` before each second. Returns the steps with their times, except `LogUsage`.
    fn run(
        &mut self,
        seconds: u64,
        mut change: impl FnMut(u64, &mut SpaceUsage),
    ) -> Vec<(u64, Step)> {
        let mut steps = Vec::new();
        for second in self.now..self.now + seconds {
            let now = Duration::from_secs(second);
            let usage = &mut self.usage;
            change(second, usage);
            usage.size = usage.size.max(usage.in_use);
            let step = self.rules.next(now, *usage);
            match step {
                Some(Step::Defrag(_)) => {
                    let free = usage.size - usage.in_use;
                    self.rules.record_defrag(now, free, free);
                    usage.size = usage.in_use;
                }
                Some(Step::Compact(revision)) => usage.compacted = revision,
                Some(Step::Disarm(_)) => usage.has_alarm = false,
                Some(Step::LogUsage) | None => continue,
            }
            steps.extend(step.map(|step| (second, step)));
        }
        self.now += seconds;
        steps
    }
}

#[test]
fn a_day_of_periodic_growth_and_compaction_needs_at_most_one_defragmentation() {
    let sawtooth = |second, usage: &mut SpaceUsage| {
        usage.in_use = (50 + second % 300) * MB;
        usage.revision += 1;
    };
    assert_eq!(Member::new(350, 50).run(24 * 3600, sawtooth), []);
    let steps = Member::new(750, 50).run(24 * 3600, sawtooth);
    assert_eq!(steps, [(32 * 60 + 1, Step::Defrag("tidy"))]);
}

#[test]
fn a_file_near_the_quota_is_defragmented_immediately_then_every_five_minutes() {
    let write = |_, usage: &mut SpaceUsage| usage.revision += 1;
    let steps = Member::new(0, 700).run(604, |second, usage| {
        usage.size = 800 * MB;
        write(second, usage);
    });
    assert_eq!(
        steps,
        [1, 302, 603].map(|time| (time, Step::Defrag("near-quota")))
    );
    assert_eq!(Member::new(799, 700).run(600, write), []);
    assert_eq!(Member::new(850, 801).run(600, write), []);
}

#[test]
fn the_file_of_an_idle_member_is_left_alone_unless_writes_are_rejected() {
    let mut member = Member::new(900, 50);
    assert_eq!(member.run(24 * 3600, |_, _| {}), []);
    let steps = member.run(1, |_, usage| usage.is_disk_full = true);
    assert_matches!(steps[..], [(_, Step::Defrag(_))]);
}

#[test]
fn ineffective_defragmentations_back_off_exponentially() {
    let Member {
        mut rules,
        mut usage,
        ..
    } = Member::new(1000, 100);
    usage.has_alarm = true;
    let mut times = (0..100_000).filter(|second| {
        let now = Duration::from_secs(*second);
        let is_defrag = matches!(rules.next(now, usage), Some(Step::Defrag(_)));
        if is_defrag {
            rules.record_defrag(now, 900 * MB, 0);
        }
        is_defrag
    });
    assert_eq!(times.by_ref().take(4).collect::<Vec<_>>(), [0, 2, 6, 14]);
    let later_times: Vec<u64> = times.skip(10).take(2).collect();
    assert_eq!(later_times[1] - later_times[0], 3600);
    usage.in_use = 10 * MB;
    let step = rules.next(Duration::from_secs(later_times[1] + 1), usage);
    assert_eq!(step, Some(Step::Defrag("near-quota")));
}

#[test]
fn only_history_older_than_the_retention_is_compacted_and_only_if_permitted() {
    let write = |second, usage: &mut SpaceUsage| usage.revision = 1001 + second as i64;
    let mut member = Member::new(900, 900);
    assert_eq!(member.run(1000, write), []);
    member = Member::new(900, 900);
    member.usage.may_compact = true;
    let expected = [
        (300, 501),
        (301, 751),
        (302, 1001),
        (332, 1031),
        (362, 1061),
    ];
    let expected = expected.map(|(time, revision)| (time, Step::Compact(revision)));
    assert_eq!(member.run(370, write), expected);
    member.usage.in_use = 799 * MB;
    member.usage.size = 799 * MB;
    assert_eq!(member.run(1000, write), []);
    member.usage.in_use = 399 * MB;
    member.usage.has_etcd_peers = true;
    assert_eq!(member.run(1, write), []);
    member.usage.in_use = 400 * MB;
    assert_matches!(member.run(1, write)[..], [(_, Step::Compact(_))]);
}

#[test]
fn retained_revisions_are_never_compacted_regardless_of_age() {
    let mut member = Member::new(900, 900);
    member.rules.limits.retained_revisions = 1000;
    member.usage.may_compact = true;
    member.usage.revision = 1001;
    assert_eq!(member.run(1000, |_, _| {}), []);
    member.usage.revision = 1500;
    member.run(1000, |_, _| {});
    assert_eq!(member.usage.compacted, 500);
}

#[test]
fn revision_ages_carry_over_a_restart() {
    let mut member = Member::new(900, 900);
    member.rules.ages = Ages::from_saved(&[(4 * MINUTE, 101), (MINUTE, 900)]);
    member.usage.may_compact = true;
    member.usage.revision = 1000;
    let expected =
        [(60, 51), (61, 76), (62, 101)].map(|(time, revision)| (time, Step::Compact(revision)));
    assert_eq!(member.run(200, |_, _| {}), expected);
}

#[test]
fn the_alarm_is_cleared_below_90_percent_with_backoff_if_it_recurs_within_an_hour() {
    let mut member = Member::new(1000, 950);
    member.usage.has_alarm = true;
    assert_eq!(
        member.run(100, |_, _| {}),
        [(0, Step::Defrag("near-quota"))]
    );
    let mut wait = |idle_seconds| {
        member.run(idle_seconds, |_, _| {});
        member.usage.size = MB;
        member.usage.in_use = MB;
        member.usage.has_alarm = true;
        let started = member.now;
        member.run(100, |_, _| {})[0].0 - started
    };
    assert_eq!([0, 0, 0, 0, 3600].map(&mut wait), [10, 20, 40, 60, 10]);
}

#[test]
fn without_auto_defrag_or_compaction_a_member_only_logs_its_usage() {
    let Member {
        rules, mut usage, ..
    } = Member::new(1000, 850);
    let mut rules = Rules::new(Limits {
        auto_defrag: false,
        ..rules.limits
    });
    usage.has_alarm = true;
    let step = |second| Some((second, rules.next(Duration::from_secs(second), usage)?));
    let steps: Vec<_> = (0..1300).filter_map(step).collect();
    assert_eq!(steps, [10, 610, 1210].map(|time| (time, Step::LogUsage)));
}
