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
    reserved: Arc<AtomicUsize>,
    max: usize,
}

/// A share of a [`Budget`], released on drop.
///
/// The reservation travels with its request, so it is still held if the caller cancels while the request is queued.
#[derive(Debug)]
pub(crate) struct Reservation {
    reserved: Arc<AtomicUsize>,
    amount: usize,
}

impl Budget {
    pub(crate) fn new(max: usize) -> Self {
        Budget {
            reserved: Arc::default(),
            max,
        }
    }

    /// Returns the sum of all reservations.
    pub(crate) fn reserved(&self) -> usize {
        self.reserved.load(Ordering::Relaxed)
    }

    /// Reserves `amount`, unless the budget is exhausted. If any budget is left, the reservation succeeds even if it is
    /// larger than the remainder.
    pub(crate) fn try_reserve(&self, amount: usize) -> Option<Reservation> {
        let reservation = Reservation {
            reserved: self.reserved.clone(),
            amount,
        };
        let before = self.reserved.fetch_add(amount, Ordering::Relaxed);
        (before < self.max).then_some(reservation)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.reserved.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exhausted_budget_rejects_reservations_until_they_are_released() {
        let budget = Budget::new(10);
        let first = budget.try_reserve(9).expect("space");
        let _second = budget.try_reserve(100).expect("one may exceed it");
        assert!(budget.try_reserve(1).is_none());
        assert!(budget.try_reserve(0).is_none());
        drop(first);
        drop(_second);
        assert!(budget.try_reserve(1).is_some());
        assert_eq!(budget.reserved.load(Ordering::Relaxed), 0);
    }
}
