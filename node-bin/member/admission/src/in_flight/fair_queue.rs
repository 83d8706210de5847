//! Start-time fair queuing, weighted by bytes, which determines the order in which waiting clients are served.
//!
//! Virtual time is measured in bytes. Each client is a flow with a start tag. The flow with the lowest tag is served
//! next, and its tag then advances by the bytes granted. Invariant: two continuously backlogged clients are granted the
//! same number of bytes, to within one request each.

use std::collections::{BTreeMap, BTreeSet};

/// Identifies a waiter in its queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    client: u64,
    number: u64,
}

/// The waiters of all clients.
pub(super) struct FairQueue<W> {
    /// The start tag assigned to a client that has been idle.
    virtual_time: u64,
    /// The highest start tag served so far.
    max_served_tag: u64,
    /// The start tag, join order and ID of each waiting client.
    order: BTreeSet<(u64, u64, u64)>,
    clients: BTreeMap<u64, Flow<W>>,
    /// A counter that provides ticket numbers and the join order.
    sequence: u64,
    waiter_count: usize,
}

struct Flow<W> {
    start_tag: u64,
    join_order: u64,
    /// Each waiter and its requested bytes, keyed by ticket number. Never empty.
    waiters: BTreeMap<u64, (usize, W)>,
}

/// A waiter that has been selected to be served.
pub(super) struct Dequeued<W> {
    pub(super) waiter: W,
    pub(super) bytes: usize,
    /// The client's new start tag, to be passed to `push` with its next waiter.
    pub(super) start_tag: u64,
}

impl<W> FairQueue<W> {
    pub(super) fn new() -> FairQueue<W> {
        FairQueue {
            virtual_time: 0,
            max_served_tag: 0,
            order: BTreeSet::new(),
            clients: BTreeMap::new(),
            sequence: 0,
            waiter_count: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.waiter_count
    }

    /// Appends a waiter to its client's flow. `start_tag` comes from the client's last [`Dequeued`].
    pub(super) fn push(&mut self, client: u64, start_tag: u64, bytes: usize, waiter: W) -> Ticket {
        self.sequence += 1;
        self.waiter_count += 1;
        let number = self.sequence;
        let start_tag = start_tag.max(self.virtual_time);
        let entry = self.clients.entry(client).or_insert_with(|| {
            self.order.insert((start_tag, number, client));
            Flow {
                start_tag,
                join_order: number,
                waiters: BTreeMap::new(),
            }
        });
        entry.waiters.insert(number, (bytes, waiter));
        Ticket { client, number }
    }

    /// Removes a waiter, unless it has already been dequeued.
    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<W> {
        let client = self.clients.get_mut(&ticket.client)?;
        let (_, waiter) = client.waiters.remove(&ticket.number)?;
        self.waiter_count -= 1;
        if client.waiters.is_empty() {
            self.order
                .remove(&(client.start_tag, client.join_order, ticket.client));
            self.clients.remove(&ticket.client);
        }
        Some(waiter)
    }

    /// Dequeues the next waiter, skipping clients whose first waiter does not satisfy `is_eligible`.
    pub(super) fn pop(&mut self, is_eligible: impl Fn(&W) -> bool) -> Option<Dequeued<W>> {
        let key @ (start_tag, _, id) = *self.order.iter().find(|(.., id)| {
            let first = self.clients[id].waiters.first_key_value();
            first.is_some_and(|(_, (_, waiter))| is_eligible(waiter))
        })?;
        let client = self.clients.get_mut(&id)?;
        let (_, (bytes, waiter)) = client.waiters.pop_first()?;
        self.max_served_tag = self.max_served_tag.max(start_tag);
        // A client that has been skipped keeps its low start tag, but only for one request. After that, its tag catches
        // up with the clients that were served.
        let next_tag = start_tag
            .saturating_add(bytes as u64)
            .max(self.max_served_tag);
        // Virtual time advances even if only new clients are served, so that they cannot starve the others.
        let share = bytes.div_ceil(self.order.len()) as u64;
        self.virtual_time = self
            .virtual_time
            .saturating_add(share)
            .min(next_tag)
            .max(self.max_served_tag);
        self.order.remove(&key);
        self.waiter_count -= 1;
        if client.waiters.is_empty() {
            self.clients.remove(&id);
        } else {
            self.sequence += 1;
            client.start_tag = next_tag;
            client.join_order = self.sequence;
            self.order.insert((next_tag, self.sequence, id));
        }
        Some(Dequeued {
            waiter,
            bytes,
            start_tag: next_tag,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(clients: &[(char, usize, usize)]) -> FairQueue<char> {
        let mut queue = FairQueue::new();
        for &(name, count, bytes) in clients {
            for _ in 0..count {
                queue.push(name.into(), 0, bytes, name);
            }
        }
        queue
    }

    fn serve(queue: &mut FairQueue<char>, count: usize) -> String {
        let dequeued = std::iter::from_fn(|| queue.pop(|_| true));
        dequeued.take(count).map(|entry| entry.waiter).collect()
    }

    #[test]
    fn clients_are_served_in_proportion_to_bytes() {
        let mut queue = queue(&[('L', 3, 400), ('s', 9, 100)]);
        assert_eq!(serve(&mut queue, 99), "LssssLssssLs");
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn a_new_client_waits_at_most_one_round() {
        let mut queue = queue(&[('a', 1000, 100), ('b', 1000, 100)]);
        serve(&mut queue, 501);
        queue.push('n'.into(), 0, 1 << 20, 'n');
        assert!(serve(&mut queue, 3).contains('n'));
    }

    #[test]
    fn a_returning_client_is_charged_for_its_last_request() {
        let mut queue = queue(&[('L', 1, 400), ('s', 9, 100)]);
        let start_tag = queue.pop(|_| true).unwrap().start_tag;
        queue.push('L'.into(), start_tag, 400, 'L');
        assert_eq!(serve(&mut queue, 6), "ssssLs");
    }

    #[test]
    fn a_stream_of_new_clients_does_not_starve_an_old_one() {
        let mut queue = queue(&[('o', 2, 1000)]);
        assert_eq!(serve(&mut queue, 1), "o");
        let mut order = String::new();
        for id in 1000..1030 {
            queue.push(id, 0, 100, 'n');
            order += &serve(&mut queue, 1);
        }
        assert!(order.contains('o'), "{order}");
    }

    #[test]
    fn an_ineligible_client_is_skipped_and_accumulates_no_credit() {
        let mut queue = queue(&[('a', 9, 100), ('b', 99, 100)]);
        for _ in 0..50 {
            assert_eq!(queue.pop(|name| *name != 'a').unwrap().waiter, 'b');
        }
        assert!(queue.pop(|_| false).is_none());
        assert!(serve(&mut queue, 4).contains('b'));
    }

    #[test]
    fn removing_a_waiter_that_has_already_left_the_queue_returns_none() {
        let mut queue = FairQueue::new();
        let tickets = [1, 1, 2].map(|client| queue.push(client, 0, 1, client));
        assert_eq!(queue.remove(tickets[2]), Some(2));
        assert_eq!(queue.remove(tickets[2]), None);
        assert_eq!(queue.pop(|_| true).unwrap().waiter, 1);
        assert_eq!(queue.remove(tickets[0]), None);
        assert_eq!(queue.remove(tickets[1]), Some(1));
        assert!(queue.len() == 0 && queue.order.is_empty() && queue.clients.is_empty());
    }
}
