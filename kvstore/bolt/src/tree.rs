//! Applies a sorted batch of changes to a copy-on-write B+ tree. The new tree shares all unchanged pages with the old one.
//!
//! Adjacent modified leaves are repacked together, so that deletes do not leave half-empty pages. A node that becomes
//! too small is merged with a sibling before it is written.
//!
//! Invariants that upstream etcd relies on: a branch's key for a child is the child's first key; every branch except
//! the root has at least two children; all leaves have the same depth.

use bytes::Bytes;

use super::{
    BoltError,
    commit::Transaction,
    node::{DEDICATED_LEAF_PAGES, Element, Kind, Node, Packer},
    page::Page,
};

/// A change to a single row.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    /// The row's key.
    pub key: &'a [u8],
    /// What to do with the row.
    pub edit: Edit<'a>,
}

/// The operation that a [`Change`] applies to its row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit<'a> {
    /// Writes this value.
    Put(&'a [u8]),
    /// Deletes the row if it exists.
    Delete,
    /// Leaves the row unchanged, but rewrites the leaf that covers its key, whether or not the row exists.
    Keep,
}

/// The root of a bucket.
#[derive(Clone, Debug)]
pub(super) enum Root {
    /// The bucket is inline: its only page is embedded in the bucket list.
    Inline(Page),
    /// The root page of the bucket's tree.
    Tree(u64),
}

impl Root {
    /// Creates the root of an inline bucket that contains the rows of `leaf`.
    pub(crate) fn inline(leaf: &Node) -> Result<Root, BoltError> {
        Page::inline(0, leaf.encode_inline().into()).map(Root::Inline)
    }
}

/// A child of a branch that is being built. Only `Written` children have been assigned a page.
enum Child {
    Written { key: Bytes, page: u64 },
    Leaf(Node),
    Branch(Vec<Child>),
}

/// Applies changes, sorted by key, to a tree and returns the new root.
pub(super) fn update(
    txn: &mut Transaction<'_>,
    root: &Root,
    changes: &[Change<'_>],
) -> Result<Root, BoltError> {
    let page = match root {
        Root::Inline(page) => page.clone(),
        Root::Tree(page_id) => txn.remove_page(*page_id)?,
    };
    let children = if page.is_leaf {
        let mut run = Run::new(txn);
        run.add_leaf(txn, &page, changes)?;
        // The root has no minimum size.
        run.may_shrink = true;
        run.finish(txn, true)?
    } else {
        update_branch(txn, &page, changes, true)?
    };
    match grow_root(txn, children)? {
        NewRoot::Written(page) => Ok(Root::Tree(page)),
        NewRoot::Leaf(node) if node.is_inline(txn.page_size()) => Root::inline(&node),
        NewRoot::Leaf(node) => txn.write(&node).map(Root::Tree),
    }
}

/// Builds a new tree from sorted rows and returns its root page.
pub(super) fn build<'a>(
    txn: &mut Transaction<'_>,
    rows: impl Iterator<Item = Element<'a>>,
) -> Result<u64, BoltError> {
    let mut run = Run::new(txn);
    for row in rows {
        run.push(txn, row)?;
    }
    let children = run.finish(txn, true)?;
    match grow_root(txn, children)? {
        NewRoot::Written(page) => Ok(page),
        NewRoot::Leaf(node) => txn.write(&node),
    }
}

/// The top of a tree that is being built.
enum NewRoot {
    Written(u64),
    Leaf(Node),
}

/// Adds levels of branches until a single root is left. A branch with one child is replaced by the child.
fn grow_root(txn: &mut Transaction<'_>, mut children: Vec<Child>) -> Result<NewRoot, BoltError> {
    loop {
        if children.len() > 1 {
            let mut parents = Vec::new();
            pack_branches(txn, children, &mut parents, true, false)?;
            children = parents;
            continue;
        }
        match children.pop() {
            None => return Ok(NewRoot::Leaf(Node::default())),
            Some(Child::Written { page, .. }) => return Ok(NewRoot::Written(page)),
            Some(Child::Leaf(node)) => return Ok(NewRoot::Leaf(node)),
            Some(Child::Branch(inner)) => children = inner,
        }
    }
}

/// Applies changes to the tree below a branch and returns its new children. `is_last` is set for the last branch of its
/// level.
fn update_branch(
    txn: &mut Transaction<'_>,
    page: &Page,
    mut changes: &[Change<'_>],
    is_last: bool,
) -> Result<Vec<Child>, BoltError> {
    let mut children = Vec::with_capacity(page.len() + 1);
    let mut run: Option<Run> = None;
    for index in 0..page.len() {
        let next_index = index + 1;
        let is_last_child = next_index == page.len();
        let change_count = if is_last_child {
            changes.len()
        } else {
            let next = page.key(next_index);
            // Most children have no changes.
            match changes.first() {
                Some(first) if first.key < next => changes.partition_point(|c| c.key < next),
                _ => 0,
            }
        };
        if change_count == 0 {
            if let Some(run) = run.take() {
                children.extend(run.finish(txn, false)?);
            }
            children.push(Child::Written {
                key: page.shared_key(index),
                page: page.child(index),
            });
            continue;
        }
        let (child_changes, remaining) = changes.split_at(change_count);
        changes = remaining;
        let child = txn.remove_page(page.child(index))?;
        let run = run.get_or_insert_with(|| Run::new(txn));
        if child.is_leaf {
            run.add_leaf(txn, &child, child_changes)?;
        } else {
            run.may_shrink |= child_changes
                .iter()
                .any(|change| change.edit == Edit::Delete);
            run.grandchildren.extend(update_branch(
                txn,
                &child,
                child_changes,
                is_last && is_last_child,
            )?);
        }
    }
    if let Some(run) = run {
        children.extend(run.finish(txn, is_last)?);
    }
    merge_small(txn, children)
}

/// A run of adjacent modified children that are repacked into new pages together.
struct Run {
    /// Packs the rows into new leaves. Used only if the children are leaves.
    packer: Packer,
    /// The new leaves that have already been written.
    written: Vec<Child>,
    /// The new children of the modified branches. Used only if the children are branches.
    grandchildren: Vec<Child>,
    may_shrink: bool,
}

impl Run {
    fn new(txn: &Transaction<'_>) -> Run {
        Run {
            packer: Packer::new(txn.page_size(), txn.packs_densely()),
            written: Vec::new(),
            grandchildren: Vec::new(),
            may_shrink: false,
        }
    }

    fn push(&mut self, txn: &mut Transaction<'_>, row: Element<'_>) -> Result<(), BoltError> {
        if let Some(full_node) = self.packer.push(row, |from, to| txn.may_grow(from, to)) {
            self.written.push(write(txn, &full_node)?);
        }
        Ok(())
    }

    /// Adds the rows of a leaf with changes applied.
    fn add_leaf(
        &mut self,
        txn: &mut Transaction<'_>,
        page: &Page,
        changes: &[Change<'_>],
    ) -> Result<(), BoltError> {
        // If a wide leaf were split into short ones, deleting rows could increase the number of pages.
        self.packer.is_dense |= page.pages(txn.page_size()) > 1
            && changes.iter().all(|change| change.edit == Edit::Delete);
        let mut index = 0;
        for change in changes {
            while index < page.len() && page.key(index) < change.key {
                self.push(txn, page.element(index))?;
                index += 1;
            }
            if change.edit == Edit::Keep {
                continue;
            }
            if index < page.len() && page.key(index) == change.key {
                index += 1;
                self.may_shrink = true;
            }
            if let Edit::Put(value) = change.edit {
                let key = change.key;
                let kind = Kind::Row;
                self.push(txn, Element { key, value, kind })?;
            }
        }
        for index in index..page.len() {
            self.push(txn, page.element(index))?;
        }
        Ok(())
    }

    /// Returns the children that replace the old ones. `expects_appends` indicates that more rows will soon be appended.
    fn finish(
        self,
        txn: &mut Transaction<'_>,
        expects_appends: bool,
    ) -> Result<Vec<Child>, BoltError> {
        let mut children = self.written;
        if !self.grandchildren.is_empty() {
            let merged = merge_small(txn, self.grandchildren)?;
            pack_branches(txn, merged, &mut children, expects_appends, self.may_shrink)?;
            return Ok(children);
        }
        let nodes: Vec<Node> = self.packer.finish(expects_appends).collect();
        let is_only_node = children.is_empty() && nodes.len() == 1;
        for node in nodes {
            // bbolt also merges a leaf that is down to one row. Otherwise, scattered deletes would leave a page per row.
            let has_single_small_row = node.len() == 1 && node.size() < txn.page_size() / 2;
            if is_only_node
                && self.may_shrink
                && (has_single_small_row || is_small(txn, node.size()))
            {
                children.push(Child::Leaf(node));
            } else {
                children.push(write(txn, &node)?);
            }
        }
        Ok(children)
    }
}

fn is_small(txn: &Transaction<'_>, bytes: usize) -> bool {
    bytes < txn.page_size() / 4
}

fn write(txn: &mut Transaction<'_>, node: &Node) -> Result<Child, BoltError> {
    Ok(Child::Written {
        key: Bytes::copy_from_slice(node.first_key()),
        page: txn.write(node)?,
    })
}

/// Packs children into branches. A branch with a single child is left unwritten, so that it can be merged with a
/// sibling. If `may_shrink` is set, a small branch is also left unwritten.
fn pack_branches(
    txn: &mut Transaction<'_>,
    children: Vec<Child>,
    out: &mut Vec<Child>,
    expects_appends: bool,
    may_shrink: bool,
) -> Result<(), BoltError> {
    if children.len() < 2 {
        if !children.is_empty() {
            out.push(Child::Branch(children));
        }
        return Ok(());
    }
    let mut packer = Packer::new(txn.page_size(), false);
    let mut bytes = 0;
    for child in &children {
        // Only a child without siblings can be unwritten.
        let Child::Written { key, page } = child else {
            continue;
        };
        bytes += super::ELEMENT_SIZE + key.len();
        let child = Element {
            key,
            value: &[],
            kind: Kind::Child(*page),
        };
        if let Some(full_node) = packer.push(child, |_, _| false) {
            out.push(write(txn, &full_node)?);
        }
    }
    if may_shrink && is_small(txn, bytes) {
        out.push(Child::Branch(children));
        return Ok(());
    }
    for node in packer.finish(expects_appends) {
        out.push(write(txn, &node)?);
    }
    Ok(())
}

/// Merges unwritten children with a sibling until all are written or only one child is left.
fn merge_small(
    txn: &mut Transaction<'_>,
    mut children: Vec<Child>,
) -> Result<Vec<Child>, BoltError> {
    let is_unwritten = |child: &Child| !matches!(child, Child::Written { .. });
    while children.len() > 1
        && let Some(index) = children.iter().position(is_unwritten)
    {
        let left = index.min(children.len() - 2);
        let mut pair = children.drain(left..left + 2);
        let (Some(a), Some(b)) = (pair.next(), pair.next()) else {
            break;
        };
        drop(pair);
        let merged = merge_siblings(txn, a, b)?;
        children.splice(left..left, merged);
    }
    Ok(children)
}

/// Repacks two adjacent siblings together.
fn merge_siblings(txn: &mut Transaction<'_>, a: Child, b: Child) -> Result<Vec<Child>, BoltError> {
    let mut sibling = match (&a, &b) {
        (Child::Written { page, .. }, Child::Leaf(_))
        | (Child::Leaf(_), Child::Written { page, .. }) => Some(txn.read(*page)?),
        _ => None,
    };
    // The packer adds no rows to a very long leaf, so that leaf would be rewritten for nothing.
    if let Some(page) = &sibling
        && page.pages(txn.page_size()) > DEDICATED_LEAF_PAGES as u64
    {
        let write_unmerged = |child| match child {
            Child::Leaf(node) => write(txn, &node),
            other => Ok(other),
        };
        return [a, b].into_iter().map(write_unmerged).collect();
    }
    let mut run = Run::new(txn);
    run.may_shrink = true;
    for child in [a, b] {
        match child {
            Child::Leaf(node) => {
                for row in node.elements() {
                    run.push(txn, row)?;
                }
            }
            Child::Branch(inner) => run.grandchildren.extend(inner),
            Child::Written { page, .. } => {
                let page = sibling.take().map_or_else(|| txn.read(page), Ok)?;
                txn.discard(page.id, page.pages(txn.page_size()));
                if page.is_leaf {
                    run.add_leaf(txn, &page, &[])?;
                } else {
                    run.grandchildren
                        .extend((0..page.len()).map(|index| Child::Written {
                            key: page.shared_key(index),
                            page: page.child(index),
                        }));
                }
            }
        }
    }
    run.finish(txn, false)
}
