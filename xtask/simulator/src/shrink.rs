//! Shrinks a failing plan for as long as it violates the same rule.
//!
//! Any change to a plan also changes the thread schedule, so each smaller plan is tried with several seeds.

use crate::plan::{Plan, What};

/// Number of seeds with which each smaller plan is tried.
const SEEDS_PER_CANDIDATE: u64 = 4;

/// Returns a small plan that still fails. `find_failing` returns a failing plan from among the candidates, if there is
/// one.
pub fn shrink<E>(
    mut plan: Plan,
    mut find_failing: impl FnMut(Vec<Plan>) -> Result<Option<Plan>, E>,
) -> Result<Plan, E> {
    let mut attempt = |plan: &mut Plan, change: &dyn Fn(&mut Plan)| {
        let mut candidate = plan.clone();
        change(&mut candidate);
        if candidate == *plan {
            return Ok(false);
        }
        let seeds = (0..SEEDS_PER_CANDIDATE)
            .map(|offset| candidate.with_seed(plan.settings.seed.wrapping_add(offset)));
        let failing_plan = find_failing(seeds.collect())?;
        Ok(failing_plan
            .map(|failing_plan| *plan = failing_plan)
            .is_some())
    };
    // Remove half of the steps, then quarters, down to single steps. Start from the end, because later steps matter
    // least.
    let mut chunk_size = plan.steps.len().div_ceil(2);
    while chunk_size > 0 {
        for end in (1..=plan.steps.len()).rev().step_by(chunk_size) {
            attempt(&mut plan, &|plan| {
                drop(plan.steps.drain(end.saturating_sub(chunk_size)..end))
            })?;
        }
        chunk_size /= 2;
    }
    for step in 0..plan.steps.len() {
        while attempt(&mut plan, &|plan| match &mut plan.steps[step].what {
            What::Client(work) => work.times = work.times.div_ceil(2),
            What::Fault(planned_fault) => planned_fault.members = planned_fault.members.div_ceil(2),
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
    fn shrink_retains_only_what_the_failure_needs() {
        let fails = |plan: &Plan| {
            let has_step =
                |predicate: fn(&What) -> bool| plan.steps.iter().any(|step| predicate(&step.what));
            plan.settings.seed.is_multiple_of(3)
                && has_step(
                    |action| matches!(action, What::Fault(planned_fault) if planned_fault.fault == Fault::Kill),
                )
                && has_step(
                    |action| matches!(action, What::Client(work) if work.client == Task::Watch),
                )
        };
        let failing_plan = (1..).map(Plan::from_seed).find(fails).unwrap();
        let shrunk_plan = shrink(failing_plan, |plans| {
            Ok::<_, ()>(plans.into_iter().find(fails))
        })
        .unwrap();
        assert!(fails(&shrunk_plan));
        assert_eq!(
            (
                shrunk_plan.steps.len(),
                shrunk_plan.settings.members,
                shrunk_plan.settings.flags.len()
            ),
            (2, 1, 0)
        );
    }
}
