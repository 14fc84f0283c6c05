//! A per-node cache of compiled workflow definitions, so that each start need not compile one.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use boomerang_core::locks::Mutex;
use boomerang_core::{NamespaceId, RetryDefaults};
use boomerang_shard::workflows::ChunkedDefinition;

const BYTES_MAX: usize = 64 * 1024 * 1024;

/// Identifies a workflow version by its namespace and the serial number of the change that stored
/// it. Unlike a version number, a serial number is not reused after a deletion. The compiled
/// definition also contains the retry defaults.
type CacheKey = (NamespaceId, u64, RetryDefaults);

#[derive(Default)]
pub(crate) struct DefinitionCache {
    entries: Mutex<HashMap<CacheKey, Arc<ChunkedDefinition>>>,
    /// One lock per namespace, held during compilation, so that a burst of starts compiles only
    /// once.
    compiling: Mutex<HashMap<NamespaceId, Arc<tokio::sync::Mutex<()>>>>,
}

impl DefinitionCache {
    fn get(&self, key: CacheKey) -> Option<Arc<ChunkedDefinition>> {
        self.entries.lock().get(&key).cloned()
    }

    pub async fn get_or_compile<E>(
        &self,
        key: CacheKey,
        compile: impl FnOnce() -> Result<ChunkedDefinition, E>,
    ) -> Result<Arc<ChunkedDefinition>, E> {
        if let Some(hit) = self.get(key) {
            return Ok(hit);
        }
        let compiling = self.compiling.lock().entry(key.0).or_default().clone();
        let _guard = compiling.lock().await;
        if let Some(hit) = self.get(key) {
            return Ok(hit);
        }
        let definition = Arc::new(boomerang_base::blocking::in_place(compile)?);
        let mut entries = self.entries.lock();
        let mut usage = BTreeMap::<NamespaceId, usize>::new();
        for ((namespace, ..), cached) in entries.iter() {
            *usage.entry(*namespace).or_default() += cached.bytes;
        }
        // Evict whole namespaces, starting with the one that uses the most bytes, so that one
        // namespace cannot push out the entries of smaller ones.
        while usage.values().sum::<usize>() + definition.bytes > BYTES_MAX
            && let Some((&largest, _)) = usage.iter().max_by_key(|(_, bytes)| **bytes)
        {
            usage.remove(&largest);
            entries.retain(|(namespace, ..), _| *namespace != largest);
        }
        entries.insert(key, definition.clone());
        Ok(definition)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_workflow::Document;

    use super::*;

    #[tokio::test]
    async fn namespace_cannot_evict_a_smaller_one() {
        let cache = DefinitionCache::default();
        let document = Document::from_json(r#"{"steps": [{"id": "a", "sleep": "0s"}]}"#).unwrap();
        let add = async |namespace, serial, bytes| {
            let graph = document.compile(&"w".parse().unwrap(), None);
            let compile = || graph.map(|graph| ChunkedDefinition { bytes, ..graph.into() });
            cache
                .get_or_compile((NamespaceId(namespace), serial, RetryDefaults::default()), compile)
                .await
                .unwrap();
        };
        add(1, 0, 1_000).await;
        for serial in 0..4 {
            add(2, serial, BYTES_MAX / 3).await;
        }
        assert!(cache.get((NamespaceId(1), 0, RetryDefaults::default())).is_some());
        assert!(cache.get((NamespaceId(2), 0, RetryDefaults::default())).is_none());
    }
}
