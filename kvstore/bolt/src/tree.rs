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
    node::{ALONE_PAGES, Element, Kind, Node, Packer},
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
        Page::inline(0, leaf.render_inline().into()).map(Root::Inline)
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
        Root::Tree(number) => txn.remove_page(*number)?,
    };
    let children = if page.is_leaf {
        let mut run = Run::new(txn);
        run.leaf(txn, &page, changes)?;
        // The root has no minimum size.
        run.may_shrink = true;
        run.finish(txn, true)?
    } else {
        branch(txn, &page, changes, true)?
    };
    match grow_root(txn, children)? {
        Top::Written(page) => Ok(Root::Tree(page)),
        Top::Leaf(node) if node.is_inline(txn.page_size()) => Root::inline(&node),
        Top::Leaf(node) => txn.write(&node).map(Root::Tree),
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
        Top::Written(page) => Ok(page),
        Top::Leaf(node) => txn.write(&node),
    }
}

/// The top of a tree that is being built.
enum Top {
    Written(u64),
    Leaf(Node),
}

/// Adds levels of branches until a single root is left. A branch with one child is replaced by the child.
fn grow_root(txn: &mut Transaction<'_>, mut children: Vec<Child>) -> Result<Top, BoltError> {
    loop {
        if children.len() > 1 {
            let mut above = Vec::new();
            pack_branches(txn, children, &mut above, true, false)?;
            children = above;
            continue;
        }
        match children.pop() {
            None => return Ok(Top::Leaf(Node::default())),
            Some(Child::Written { page, .. }) => return Ok(Top::Written(page)),
            Some(Child::Leaf(node)) => return Ok(Top::Leaf(node)),
            Some(Child::Branch(inner)) => children = inner,
        }
    }
}

/// Applies changes to the tree below a branch and returns its new children. `is_last` is set for the last branch of its
/// level.
fn branch(
    txn: &mut Transaction<'_>,
    page: &Page,
    mut changes: &[Change<'_>],
    is_last: bool,
) -> Result<Vec<Child>, BoltError> {
    let mut children = Vec::with_capacity(page.len() + 1);
    let mut run: Option<Run> = None;
    for place in 0..page.len() {
        let after = place + 1;
        let ends = after == page.len();
        let mine = if ends {
            changes.len()
        } else {
            let next = page.key(after);
            // Most children have no changes.
            match changes.first() {
                Some(first) if first.key < next => changes.partition_point(|c| c.key < next),
                _ => 0,
            }
        };
        if mine == 0 {
            if let Some(run) = run.take() {
                children.extend(run.finish(txn, false)?);
            }
            children.push(Child::Written {
                key: page.shared_key(place),
                page: page.child(place),
            });
            continue;
        }
        let (now, later) = changes.split_at(mine);
        changes = later;
        let child = txn.remove_page(page.child(place))?;
        let run = run.get_or_insert_with(|| Run::new(txn));
        if child.is_leaf {
            run.leaf(txn, &child, now)?;
        } else {
            run.may_shrink |= now.iter().any(|change| change.edit == Edit::Delete);
            run.grandchildren
                .extend(branch(txn, &child, now, is_last && ends)?);
        }
    }
    if let Some(run) = run {
        children.extend(run.finish(txn, is_last)?);
    }
    join_small(txn, children)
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
        if let Some(full) = self.packer.push(row, |from, to| txn.may_grow(from, to)) {
            self.written.push(write(txn, &full)?);
        }
        Ok(())
    }

    /// Adds the rows of a leaf with changes applied.
    fn leaf(
        &mut self,
        txn: &mut Transaction<'_>,
        page: &Page,
        changes: &[Change<'_>],
    ) -> Result<(), BoltError> {
        // If a wide leaf were split into short ones, deleting rows could increase the number of pages.
        self.packer.is_dense |= page.pages(txn.page_size()) > 1
            && changes.iter().all(|change| change.edit == Edit::Delete);
        let mut place = 0;
        for change in changes {
            while place < page.len() && page.key(place) < change.key {
                self.push(txn, page.element(place))?;
                place += 1;
            }
            if change.edit == Edit::Keep {
                continue;
            }
            if place < page.len() && page.key(place) == change.key {
                place += 1;
                self.may_shrink = true;
            }
            if let Edit::Put(value) = change.edit {
                let key = change.key;
                let kind = Kind::Row;
                self.push(txn, Element { key, value, kind })?;
            }
        }
        for place in place..page.len() {
            self.push(txn, page.element(place))?;
        }
        Ok(())
    }

    /// Returns the children that replace the old ones. `grows` indicates that more rows will soon be appended.
    fn finish(self, txn: &mut Transaction<'_>, grows: bool) -> Result<Vec<Child>, BoltError> {
        let mut children = self.written;
        if !self.grandchildren.is_empty() {
            let below = join_small(txn, self.grandchildren)?;
            pack_branches(txn, below, &mut children, grows, self.may_shrink)?;
            return Ok(children);
        }
        let nodes: Vec<Node> = self.packer.finish(grows).collect();
        let is_alone = children.is_empty() && nodes.len() == 1;
        for node in nodes {
            // bbolt also merges a leaf that is down to one row. Otherwise, scattered deletes would leave a page per row.
            let is_last_row = node.len() == 1 && node.bytes() < txn.page_size() / 2;
            if is_alone && self.may_shrink && (is_last_row || is_small(txn, node.bytes())) {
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
    to: &mut Vec<Child>,
    grows: bool,
    may_shrink: bool,
) -> Result<(), BoltError> {
    if children.len() < 2 {
        if !children.is_empty() {
            to.push(Child::Branch(children));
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
        bytes += super::ELEMENT + key.len();
        let child = Element {
            key,
            value: &[],
            kind: Kind::Child(*page),
        };
        if let Some(full) = packer.push(child, |_, _| false) {
            to.push(write(txn, &full)?);
        }
    }
    if may_shrink && is_small(txn, bytes) {
        to.push(Child::Branch(children));
        return Ok(());
    }
    for node in packer.finish(grows) {
        to.push(write(txn, &node)?);
    }
    Ok(())
}

/// Merges unwritten children with a sibling until all are written or only one child is left.
fn join_small(
    txn: &mut Transaction<'_>,
    mut children: Vec<Child>,
) -> Result<Vec<Child>, BoltError> {
    let is_unwritten = |child: &Child| !matches!(child, Child::Written { .. });
    while children.len() > 1
        && let Some(place) = children.iter().position(is_unwritten)
    {
        let left = place.min(children.len() - 2);
        let mut pair = children.drain(left..left + 2);
        let (Some(a), Some(b)) = (pair.next(), pair.next()) else {
            break;
        };
        drop(pair);
        let joined = join(txn, a, b)?;
        children.splice(left..left, joined);
    }
    Ok(children)
}

/// Repacks two adjacent siblings together.
fn join(txn: &mut Transaction<'_>, a: Child, b: Child) -> Result<Vec<Child>, BoltError> {
    let mut sibling = match (&a, &b) {
        (Child::Written { page, .. }, Child::Leaf(_))
        | (Child::Leaf(_), Child::Written { page, .. }) => Some(txn.read(*page)?),
        _ => None,
    };
    // The packer adds no rows to a very long leaf, so that leaf would be rewritten for nothing.
    if let Some(page) = &sibling
        && page.pages(txn.page_size()) > ALONE_PAGES as u64
    {
        let keep_apart = |child| match child {
            Child::Leaf(node) => write(txn, &node),
            other => Ok(other),
        };
        return [a, b].into_iter().map(keep_apart).collect();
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
                txn.discard(page.number, page.pages(txn.page_size()));
                if page.is_leaf {
                    run.leaf(txn, &page, &[])?;
                } else {
                    run.grandchildren
                        .extend((0..page.len()).map(|place| Child::Written {
                            key: page.shared_key(place),
                            page: page.child(place),
                        }));
                }
            }
        }
    }
    run.finish(txn, false)
}
