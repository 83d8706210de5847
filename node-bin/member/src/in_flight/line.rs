//! The order in which waiting clients are served: start-time fair queuing by bytes.
//!
//! Each client has a place on a clock that counts bytes. The client with the earliest place goes next, and then moves back
//! by the bytes that it got. Invariant: two clients that both keep waiting get the same bytes, give or take one request
//! of each.

use std::collections::{BTreeMap, BTreeSet};

/// Identifies a waiter in its line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    client: u64,
    number: u64,
}

/// The waiters of all clients.
pub(super) struct Line<W> {
    /// The place of a client that has had nothing for a while.
    now: u64,
    /// The latest place that was served.
    served: u64,
    /// Place, time of joining and id of each client that waits.
    order: BTreeSet<(u64, u64, u64)>,
    clients: BTreeMap<u64, Client<W>>,
    /// Source of the numbers of tickets and of the times of joining.
    events: u64,
    waiters: usize,
}

struct Client<W> {
    place: u64,
    joined: u64,
    /// Bytes and waiter by the number of the ticket. Never empty.
    waiters: BTreeMap<u64, (usize, W)>,
}

/// A waiter whose turn has come.
pub(super) struct Turn<W> {
    pub(super) waiter: W,
    pub(super) bytes: usize,
    /// The place of its client from now on.
    pub(super) place: u64,
}

impl<W> Line<W> {
    pub(super) fn new() -> Line<W> {
        Line {
            now: 0,
            served: 0,
            order: BTreeSet::new(),
            clients: BTreeMap::new(),
            events: 0,
            waiters: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.waiters
    }

    /// Adds a waiter behind the others of its client. `place` is that of the client's last [`Turn`].
    pub(super) fn push(&mut self, client: u64, place: u64, bytes: usize, waiter: W) -> Ticket {
        self.events += 1;
        self.waiters += 1;
        let (number, place) = (self.events, place.max(self.now));
        let entry = self.clients.entry(client).or_insert_with(|| {
            self.order.insert((place, number, client));
            Client {
                place,
                joined: number,
                waiters: BTreeMap::new(),
            }
        });
        entry.waiters.insert(number, (bytes, waiter));
        Ticket { client, number }
    }

    /// Removes a waiter, unless its turn has come.
    pub(super) fn remove(&mut self, ticket: Ticket) -> Option<W> {
        let client = self.clients.get_mut(&ticket.client)?;
        let (_, waiter) = client.waiters.remove(&ticket.number)?;
        self.waiters -= 1;
        if client.waiters.is_empty() {
            self.order
                .remove(&(client.place, client.joined, ticket.client));
            self.clients.remove(&ticket.client);
        }
        Some(waiter)
    }

    /// Takes the next waiter. A client whose first waiter may not go is passed over.
    pub(super) fn pop(&mut self, may_go: impl Fn(&W) -> bool) -> Option<Turn<W>> {
        let key @ (place, _, id) = *self.order.iter().find(|(.., id)| {
            let first = self.clients[id].waiters.first_key_value();
            first.is_some_and(|(_, (_, waiter))| may_go(waiter))
        })?;
        let client = self.clients.get_mut(&id)?;
        let (_, (bytes, waiter)) = client.waiters.pop_first()?;
        self.served = self.served.max(place);
        // A client that was passed over saves up nothing beyond one turn.
        let next = place.saturating_add(bytes as u64).max(self.served);
        // The clock moves even if only new clients are served, so they cannot keep out the others.
        let share = bytes.div_ceil(self.order.len()) as u64;
        self.now = self.now.saturating_add(share).min(next).max(self.served);
        self.order.remove(&key);
        self.waiters -= 1;
        if client.waiters.is_empty() {
            self.clients.remove(&id);
        } else {
            self.events += 1;
            (client.place, client.joined) = (next, self.events);
            self.order.insert((next, self.events, id));
        }
        Some(Turn {
            waiter,
            bytes,
            place: next,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(clients: &[(char, usize, usize)]) -> Line<char> {
        let mut line = Line::new();
        for &(name, count, bytes) in clients {
            for _ in 0..count {
                line.push(name.into(), 0, bytes, name);
            }
        }
        line
    }

    fn served(line: &mut Line<char>, count: usize) -> String {
        let turns = std::iter::from_fn(|| line.pop(|_| true));
        turns.take(count).map(|turn| turn.waiter).collect()
    }

    #[test]
    fn clients_take_turns_by_bytes() {
        let mut line = line(&[('L', 3, 400), ('s', 9, 100)]);
        assert_eq!(served(&mut line, 99), "LssssLssssLs");
        assert_eq!(line.len(), 0);
    }

    #[test]
    fn a_new_client_waits_for_one_turn_of_the_others_at_most() {
        let mut line = line(&[('a', 1000, 100), ('b', 1000, 100)]);
        served(&mut line, 501);
        line.push('n'.into(), 0, 1 << 20, 'n');
        assert!(served(&mut line, 3).contains('n'));
    }

    #[test]
    fn a_client_that_leaves_and_returns_pays_for_its_last_turn() {
        let mut line = line(&[('L', 1, 400), ('s', 9, 100)]);
        let place = line.pop(|_| true).unwrap().place;
        line.push('L'.into(), place, 400, 'L');
        assert_eq!(served(&mut line, 6), "ssssLs");
    }

    #[test]
    fn ever_new_clients_do_not_keep_out_an_old_one() {
        let mut line = line(&[('o', 2, 1000)]);
        assert_eq!(served(&mut line, 1), "o");
        let mut order = String::new();
        for id in 1000..1030 {
            line.push(id, 0, 100, 'n');
            order += &served(&mut line, 1);
        }
        assert!(order.contains('o'), "{order}");
    }

    #[test]
    fn a_client_that_may_not_go_is_passed_over_and_saves_up_nothing() {
        let mut line = line(&[('a', 9, 100), ('b', 99, 100)]);
        for _ in 0..50 {
            assert_eq!(line.pop(|name| *name != 'a').unwrap().waiter, 'b');
        }
        assert!(line.pop(|_| false).is_none());
        assert!(served(&mut line, 4).contains('b'));
    }

    #[test]
    fn a_waiter_is_removed_once() {
        let mut line = Line::new();
        let tickets = [1, 1, 2].map(|client| line.push(client, 0, 1, client));
        assert_eq!(line.remove(tickets[2]), Some(2));
        assert_eq!(line.remove(tickets[2]), None);
        assert_eq!(line.pop(|_| true).unwrap().waiter, 1);
        assert_eq!(line.remove(tickets[0]), None);
        assert_eq!(line.remove(tickets[1]), Some(1));
        assert!(line.len() == 0 && line.order.is_empty() && line.clients.is_empty());
    }
}
