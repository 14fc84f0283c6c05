//! A per-node cache of compiled workflow definitions, so that each start need not compile one.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use boomerang_core::locks::Mutex;
use boomerang_core::{NamespaceId, RetryDefaults};
use boomerang_shard::workflows::ChunkedDefinition;

/// Approximate memory of a step, without its templates.
const STEP_BYTES: usize = 1024;
/// A template of many short references takes this many times its encoded size in memory.
const DECODED_FACTOR: usize = 8;

/// Identifies a workflow version by its namespace and the serial number of the change that stored
/// it. Unlike a version number, a serial number is not reused after a deletion. The compiled
/// definition also contains the retry defaults, and a secret that is sealed with the data key of
/// this number.
type CacheKey = (NamespaceId, u64, RetryDefaults, u32);

pub(crate) struct DefinitionCache {
    bytes_max: usize,
    /// Each definition with its size in memory.
    entries: Mutex<HashMap<CacheKey, (Arc<ChunkedDefinition>, usize)>>,
    /// One lock per namespace, held during compilation, so that a burst of starts compiles only
    /// once.
    compiling: Mutex<HashMap<NamespaceId, Arc<tokio::sync::Mutex<()>>>>,
}

fn memory_bytes(definition: &ChunkedDefinition) -> usize {
    let steps = definition.chunks.iter().flat_map(|chunk| chunk.iter());
    let step_bytes: usize = steps.map(|step| STEP_BYTES + DECODED_FACTOR * step.bytes).sum();
    step_bytes + DECODED_FACTOR * definition.head.bytes
}

impl DefinitionCache {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, entries: Mutex::default(), compiling: Mutex::default() }
    }

    fn get(&self, key: CacheKey) -> Option<Arc<ChunkedDefinition>> {
        self.entries.lock().get(&key).map(|(definition, _)| definition.clone())
    }

    pub async fn get_or_compile<E>(
        &self,
        key: CacheKey,
        compile: impl Future<Output = Result<ChunkedDefinition, E>>,
    ) -> Result<Arc<ChunkedDefinition>, E> {
        if let Some(hit) = self.get(key) {
            return Ok(hit);
        }
        let (key_namespace, ..) = key;
        let compiling = self.compiling.lock().entry(key_namespace).or_default().clone();
        let _guard = compiling.lock().await;
        if let Some(hit) = self.get(key) {
            return Ok(hit);
        }
        let definition = Arc::new(compile.await?);
        let bytes = memory_bytes(&definition);
        let mut entries = self.entries.lock();
        let mut usage = BTreeMap::<NamespaceId, usize>::new();
        for ((namespace, ..), (_, bytes)) in entries.iter() {
            *usage.entry(*namespace).or_default() += bytes;
        }
        // Evict whole namespaces, starting with the one that uses the most bytes, so that one
        // namespace cannot push out the entries of smaller ones. For the same reason, one large
        // definition clears at most half of the cache, and may exceed the limit until the next
        // insertion. Without it in the cache, each start of a run would hold its own copy.
        while usage.values().sum::<usize>() + bytes.min(self.bytes_max / 2) > self.bytes_max
            && let Some((&largest, _)) = usage.iter().max_by_key(|(_, bytes)| **bytes)
        {
            usage.remove(&largest);
            entries.retain(|(namespace, ..), _| *namespace != largest);
        }
        entries.insert(key, (definition.clone(), bytes));
        Ok(definition)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_workflow::Document;

    use super::*;

    #[tokio::test]
    async fn namespace_cannot_evict_a_smaller_one() {
        const BYTES_MAX: usize = 1 << 20;
        let cache = DefinitionCache::new(BYTES_MAX);
        let document = Document::from_json(r#"{"steps": [{"id": "a", "sleep": "0s"}]}"#).unwrap();
        let add = async |namespace, serial, bytes: usize| {
            let graph = document.compile(&"w".parse().unwrap(), None);
            let mut definition = ChunkedDefinition::from(graph.unwrap());
            Arc::make_mut(&mut definition.head).bytes = bytes / DECODED_FACTOR;
            let compile = async { Ok::<_, ()>(definition) };
            cache
                .get_or_compile(
                    (NamespaceId(namespace), serial, RetryDefaults::default(), 0),
                    compile,
                )
                .await
                .unwrap();
        };
        add(1, 0, 1_000).await;
        for serial in 0..4 {
            add(2, serial, BYTES_MAX / 3).await;
        }
        add(2, 4, 2 * BYTES_MAX).await;
        assert!(cache.get((NamespaceId(1), 0, RetryDefaults::default(), 0)).is_some());
        assert!(cache.get((NamespaceId(2), 0, RetryDefaults::default(), 0)).is_none());
    }
}
