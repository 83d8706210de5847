//! Shortens a failing plan, as long as it breaks the same rule.
//!
//! Each change of a plan also changes the order of threads. So a shorter plan is tried with several seeds.

use crate::plan::{Plan, What};

/// Seeds with which each shorter plan is tried.
const SEEDS: u64 = 4;

/// Returns a short plan that still fails. `failing` finds a failing plan among some, if there is one.
pub fn shrink<E>(
    mut plan: Plan,
    mut failing: impl FnMut(Vec<Plan>) -> Result<Option<Plan>, E>,
) -> Result<Plan, E> {
    let mut attempt = |plan: &mut Plan, change: &dyn Fn(&mut Plan)| {
        let mut shorter = plan.clone();
        change(&mut shorter);
        if shorter == *plan {
            return Ok(false);
        }
        let seeds = (0..SEEDS).map(|more| shorter.with_seed(plan.settings.seed.wrapping_add(more)));
        let found = failing(seeds.collect())?;
        Ok(found.map(|found| *plan = found).is_some())
    };
    // Halves of the steps, then quarters, down to single ones. From the end, because later steps matter least.
    let mut size = plan.steps.len().div_ceil(2);
    while size > 0 {
        for end in (1..=plan.steps.len()).rev().step_by(size) {
            attempt(&mut plan, &|plan| {
                drop(plan.steps.drain(end.saturating_sub(size)..end))
            })?;
        }
        size /= 2;
    }
    for step in 0..plan.steps.len() {
        while attempt(&mut plan, &|plan| match &mut plan.steps[step].what {
            What::Client(work) => work.times = work.times.div_ceil(2),
            What::Fault(strike) => strike.members = strike.members.div_ceil(2),
        })? {}
    }
    while attempt(&mut plan, &|plan| {
        plan.settings.members = (plan.settings.members - 1).max(1)
    })? {}
    attempt(&mut plan, &|plan| plan.settings.clock_rates.clear())?;
    for flag in (0..plan.settings.flags.len()).rev() {
        attempt(&mut plan, &|plan| drop(plan.settings.flags.remove(flag)))?;
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Fault, Task};

    #[test]
    fn only_what_a_failure_needs_is_left() {
        let fails = |plan: &Plan| {
            let has = |wanted: fn(&What) -> bool| plan.steps.iter().any(|step| wanted(&step.what));
            plan.settings.seed.is_multiple_of(3)
                && has(|what| matches!(what, What::Fault(strike) if strike.fault == Fault::Kill))
                && has(|what| matches!(what, What::Client(work) if work.client == Task::Watch))
        };
        let failing = (1..).map(Plan::of).find(fails).unwrap();
        let short = shrink(failing, |plans| Ok::<_, ()>(plans.into_iter().find(fails))).unwrap();
        assert!(fails(&short));
        assert_eq!(
            (
                short.steps.len(),
                short.settings.members,
                short.settings.flags.len()
            ),
            (2, 1, 0)
        );
    }
}
