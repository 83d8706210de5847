//! One level of the tree: children in order, with a separator between neighbours.
//!
//! Invariant: the keys of a child are not less than the separator before it, and less than the separator after it.

use crate::mvcc::names::Names;

/// Neighbouring children. There is always at least one.
pub(super) struct Branch<T> {
    /// The nth is between children n and n + 1.
    separators: Names,
    children: Vec<T>,
}

impl<T: Default> Default for Branch<T> {
    fn default() -> Self {
        Branch {
            separators: Names::default(),
            children: vec![T::default()],
        }
    }
}

impl<T> Branch<T> {
    pub(super) fn children(&self) -> &[T] {
        &self.children
    }

    pub(super) fn child_mut(&mut self, place: usize) -> &mut T {
        &mut self.children[place]
    }

    pub(super) fn len(&self) -> usize {
        self.children.len()
    }

    /// The child into which a key belongs.
    pub(super) fn place_of(&self, key: &[u8]) -> usize {
        match self.separators.search(key) {
            Ok(place) => place + 1,
            Err(place) => place,
        }
    }

    /// The separator before a child.
    pub(super) fn separator(&self, place: usize) -> Option<Vec<u8>> {
        let before = place.checked_sub(1)?;
        Some(self.separators.get(before).to_vec())
    }

    /// Inserts a child that begins at `separator`. Its keys belonged to another child before.
    pub(super) fn insert(&mut self, separator: &[u8], child: T) {
        let place = self.place_of(separator);
        self.separators.insert(place, separator);
        self.children.insert(place + 1, child);
    }

    /// Removes a child; there must be another. A neighbour becomes responsible for its keys.
    pub(super) fn remove(&mut self, place: usize) -> T {
        debug_assert!(self.len() > 1);
        let separator = place.saturating_sub(1);
        let others = (0..self.separators.len()).filter(|other| *other != separator);
        self.separators = self.separators.pick(others);
        self.children.remove(place)
    }

    /// Splits off the second half of the children. Returns it with the separator before it.
    pub(super) fn split(&mut self) -> (Vec<u8>, Branch<T>) {
        let middle = self.len() / 2;
        let separator = self.separators.get(middle - 1).to_vec();
        let right = Branch {
            separators: self.separators.pick(middle..self.separators.len()),
            children: self.children.split_off(middle),
        };
        self.separators = self.separators.pick(0..middle - 1);
        (separator, right)
    }
}
