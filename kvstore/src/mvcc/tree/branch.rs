//! An interior node of the tree: an ordered list of children, with a separator key between each adjacent pair.
//!
//! Invariant: a child's keys are greater than or equal to the preceding separator, and less than the following one.

use crate::mvcc::packed_keys::PackedKeys;

/// An ordered, non-empty list of children.
pub(super) struct Branch<T> {
    /// Separator n lies between children n and n + 1.
    separators: PackedKeys,
    children: Vec<T>,
}

impl<T: Default> Default for Branch<T> {
    fn default() -> Self {
        Branch {
            separators: PackedKeys::default(),
            children: vec![T::default()],
        }
    }
}

impl<T> Branch<T> {
    pub(super) fn children(&self) -> &[T] {
        &self.children
    }

    pub(super) fn child_mut(&mut self, index: usize) -> &mut T {
        &mut self.children[index]
    }

    pub(super) fn len(&self) -> usize {
        self.children.len()
    }

    /// Returns the index of the child that covers `key`.
    pub(super) fn child_index(&self, key: &[u8]) -> usize {
        match self.separators.search(key) {
            Ok(index) => index + 1,
            Err(index) => index,
        }
    }

    /// Returns the separator before a child.
    pub(super) fn separator(&self, index: usize) -> Option<Vec<u8>> {
        let previous = index.checked_sub(1)?;
        Some(self.separators.get(previous).to_vec())
    }

    /// Inserts a child that starts at `separator`, taking over that part of its predecessor's key range.
    pub(super) fn insert(&mut self, separator: &[u8], child: T) {
        let index = self.child_index(separator);
        self.separators.insert(index, separator);
        self.children.insert(index + 1, child);
    }

    /// Removes a child, which must not be the only one. A sibling takes over its key range.
    pub(super) fn remove(&mut self, index: usize) -> T {
        debug_assert!(self.len() > 1);
        let separator = index.saturating_sub(1);
        let others = (0..self.separators.len()).filter(|other| *other != separator);
        self.separators = self.separators.select(others);
        self.children.remove(index)
    }

    /// Splits off the second half of the children. Returns it with the separator before it.
    pub(super) fn split(&mut self) -> (Vec<u8>, Branch<T>) {
        let middle = self.len() / 2;
        let separator = self.separators.get(middle - 1).to_vec();
        let right = Branch {
            separators: self.separators.select(middle..self.separators.len()),
            children: self.children.split_off(middle),
        };
        self.separators = self.separators.select(0..middle - 1);
        (separator, right)
    }
}
