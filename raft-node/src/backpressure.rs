//! Backpressure: budgets that bound how much may wait in the node.
//!
//! Invariant: the reservations of a [`Budget`] exceed it by at most one reservation.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// A budget of bytes or of requests.
#[derive(Debug)]
pub(crate) struct Budget {
    taken: Arc<AtomicUsize>,
    max: usize,
}

/// A share of a [`Budget`]; returned on drop.
///
/// It moves along with its request. If a caller gives up while the request is still queued, its share stays taken.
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

    /// The sum of all reservations.
    pub(crate) fn taken(&self) -> usize {
        self.taken.load(Ordering::Relaxed)
    }

    /// Reserves `amount`, unless the budget is used up. The last reservation may exceed the budget.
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
