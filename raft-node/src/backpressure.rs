//! Backpressure: budgets that limit how much work can be queued in the node.
//!
//! Invariant: a [`Budget`] is exceeded by at most one reservation.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// A limit on the number of outstanding bytes or requests.
#[derive(Debug)]
pub(crate) struct Budget {
    taken: Arc<AtomicUsize>,
    max: usize,
}

/// A share of a [`Budget`], released on drop.
///
/// The reservation travels with its request, so it is still held if the caller cancels while the request is queued.
#[derive(Debug)]
pub(crate) struct Reservation {
    taken: Arc<AtomicUsize>,
    amount: usize,
}

impl Budget {
    pub(crate) fn new(max: usize) -> Self {
        Budget {
            taken: Arc::default(),
            max,
        }
    }

    /// Returns the sum of all reservations.
    pub(crate) fn taken(&self) -> usize {
        self.taken.load(Ordering::Relaxed)
    }

    /// Reserves `amount`, unless the budget is exhausted. If any budget is left, the reservation succeeds even if it is
    /// larger than the remainder.
    pub(crate) fn take(&self, amount: usize) -> Option<Reservation> {
        let reservation = Reservation {
            taken: self.taken.clone(),
            amount,
        };
        let before = self.taken.fetch_add(amount, Ordering::Relaxed);
        (before < self.max).then_some(reservation)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.taken.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_refuses_when_used_up_and_recovers() {
        let budget = Budget::new(10);
        let first = budget.take(9).expect("space");
        let _second = budget.take(100).expect("one may exceed it");
        assert!(budget.take(1).is_none());
        assert!(budget.take(0).is_none());
        drop(first);
        drop(_second);
        assert!(budget.take(1).is_some());
        assert_eq!(budget.taken.load(Ordering::Relaxed), 0);
    }
}
