//! Non-recursive algorithms on the dependency graph. `after[n]` lists the dependencies of node `n`
//! in ascending order, without duplicates.

use std::collections::{BTreeMap, BTreeSet};

/// Returns the dependents of each node, in ascending order.
pub(crate) fn successors(after: &[Vec<usize>]) -> Vec<Vec<usize>> {
    let mut next = vec![Vec::new(); after.len()];
    for (node, dependencies) in after.iter().enumerate() {
        dependencies.iter().for_each(|dependency| next[*dependency].push(node));
    }
    next
}

/// Sorts the nodes topologically with Kahn's algorithm, breaking ties by node number. If the graph
/// has a cycle, the error lists its nodes: each depends on the next, and the last on the first.
pub(crate) fn sort(after: &[Vec<usize>]) -> Result<Vec<usize>, Vec<usize>> {
    let next = successors(after);
    let mut unsorted_dependencies: Vec<_> = after.iter().map(Vec::len).collect();
    let mut ready: BTreeSet<_> =
        (0..after.len()).filter(|node| unsorted_dependencies[*node] == 0).collect();
    let mut sorted = Vec::with_capacity(after.len());
    while let Some(node) = ready.pop_first() {
        sorted.push(node);
        for &dependent in &next[node] {
            unsorted_dependencies[dependent] -= 1;
            if unsorted_dependencies[dependent] == 0 {
                ready.insert(dependent);
            }
        }
    }
    let Some(mut node) = unsorted_dependencies.iter().position(|count| *count > 0) else {
        return Ok(sorted);
    };
    let mut path = Vec::new();
    let mut path_index = vec![None; after.len()];
    loop {
        if let Some(start) = path_index[node].replace(path.len()) {
            return Err(path.split_off(start));
        }
        path.push(node);
        node = *after[node]
            .iter()
            .find(|dependency| unsorted_dependencies[**dependency] > 0)
            .expect("an unsorted node has an unsorted dependency");
    }
}

/// Finds a pair whose first node does not depend on the second, directly or transitively. The nodes
/// must be in topological order. Ancestors are tracked as bits of a `u128`, so one pass over the
/// edges checks a block of 128 possible ancestors. 10,000 steps take at most 79 passes.
pub(crate) fn find_missing_dependency(
    after: &[Vec<usize>],
    pairs: impl Iterator<Item = (usize, usize)>,
) -> Option<(usize, usize)> {
    const BITS: usize = u128::BITS as usize;
    let mut blocks: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for (node, ancestor) in
        pairs.filter(|(node, ancestor)| after[*node].binary_search(ancestor).is_err())
    {
        blocks.entry(ancestor / BITS).or_default().push((node, ancestor));
    }
    blocks.into_iter().find_map(|(block, pairs)| {
        let bit = |node: usize| u128::from(node / BITS == block) << (node % BITS);
        let mut ancestors = vec![0; after.len()];
        for (node, dependencies) in after.iter().enumerate().skip(block * BITS) {
            ancestors[node] = dependencies
                .iter()
                .fold(0, |all, dependency| all | ancestors[*dependency] | bit(*dependency));
        }
        pairs.into_iter().find(|(node, ancestor)| ancestors[*node] & bit(*ancestor) == 0)
    })
}
