//! Questions about the edges of a graph, answered without recursion. `after[n]` has the nodes that node `n` waits for, each once
//! and in ascending order.

use std::collections::{BTreeMap, BTreeSet};

/// For each node, those that wait for it, in ascending order.
pub(super) fn successors(after: &[Vec<usize>]) -> Vec<Vec<usize>> {
    let mut next = vec![Vec::new(); after.len()];
    for (node, before) in after.iter().enumerate() {
        before.iter().for_each(|before| next[*before].push(node));
    }
    next
}

/// The nodes with each behind all that it waits for, and otherwise in their own order (Kahn's algorithm). The error is a cycle in
/// which each node waits for the next, and the last for the first.
pub(super) fn sort(after: &[Vec<usize>]) -> Result<Vec<usize>, Vec<usize>> {
    let next = successors(after);
    let mut open: Vec<_> = after.iter().map(Vec::len).collect();
    let mut ready: BTreeSet<_> = (0..after.len()).filter(|node| open[*node] == 0).collect();
    let mut sorted = Vec::with_capacity(after.len());
    while let Some(node) = ready.pop_first() {
        sorted.push(node);
        for &later in &next[node] {
            open[later] -= 1;
            if open[later] == 0 {
                ready.insert(later);
            }
        }
    }
    let Some(mut node) = open.iter().position(|open| *open > 0) else { return Ok(sorted) };
    let (mut walk, mut met_at) = (Vec::new(), vec![None; after.len()]);
    loop {
        if let Some(start) = met_at[node].replace(walk.len()) {
            return Err(walk.split_off(start));
        }
        walk.push(node);
        node = *after[node].iter().find(|before| open[**before] > 0).expect("what is left waits for what is left");
    }
}

/// One of the pairs whose first node does not wait for the second, directly or through others. The graph must be sorted. One pass
/// over the edges settles 128 second nodes, so there are at most 79 passes.
pub(super) fn unrelated(after: &[Vec<usize>], pairs: impl Iterator<Item = (usize, usize)>) -> Option<(usize, usize)> {
    const BITS: usize = u128::BITS as usize;
    let mut blocks: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for (node, other) in pairs.filter(|(node, other)| after[*node].binary_search(other).is_err()) {
        blocks.entry(other / BITS).or_default().push((node, other));
    }
    blocks.into_iter().find_map(|(block, pairs)| {
        let bit = |node: usize| u128::from(node / BITS == block) << (node % BITS);
        let mut ancestors = vec![0; after.len()];
        for (node, before) in after.iter().enumerate().skip(block * BITS) {
            ancestors[node] = before.iter().fold(0, |all, before| all | ancestors[*before] | bit(*before));
        }
        pairs.into_iter().find(|(node, other)| ancestors[*node] & bit(*other) == 0)
    })
}
