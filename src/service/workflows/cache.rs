//! The definitions that this node has compiled, so that a start does not compile one.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use boomerang_shard::workflows::Blueprint;
use boomerang_task::NamespaceId;
use boomerang_task::locks::Mutex;

const BYTES_MAX: usize = 64 * 1024 * 1024;

/// A version, by the change to its namespace's catalog that stored it.
type Serial = (NamespaceId, u64);

#[derive(Default)]
pub(crate) struct Blueprints {
    known: Mutex<BTreeMap<Serial, Arc<Blueprint>>>,
    /// Held while a namespace compiles, so that a burst of starts compiles once.
    compiling: Mutex<HashMap<NamespaceId, Arc<tokio::sync::Mutex<()>>>>,
}

impl Blueprints {
    fn get(&self, serial: Serial) -> Option<Arc<Blueprint>> {
        self.known.lock().get(&serial).cloned()
    }

    pub async fn get_or_compile<E>(
        &self,
        serial: Serial,
        compile: impl FnOnce() -> Result<Blueprint, E>,
    ) -> Result<Arc<Blueprint>, E> {
        if let Some(known) = self.get(serial) {
            return Ok(known);
        }
        let compiling = self.compiling.lock().entry(serial.0).or_default().clone();
        let _turn = compiling.lock().await;
        if let Some(known) = self.get(serial) {
            return Ok(known);
        }
        let blueprint = Arc::new(boomerang_base::blocking::in_place(compile)?);
        let mut known = self.known.lock();
        let mut usage = BTreeMap::<NamespaceId, usize>::new();
        for ((namespace, _), cached) in known.iter() {
            *usage.entry(*namespace).or_default() += cached.bytes;
        }
        // Evicts the largest namespaces first, so that a tenant cannot flush the others' entries.
        while usage.values().sum::<usize>() + blueprint.bytes > BYTES_MAX
            && let Some((&largest, _)) = usage.iter().max_by_key(|(_, bytes)| **bytes)
        {
            usage.remove(&largest);
            known.retain(|(namespace, _), _| *namespace != largest);
        }
        known.insert(serial, blueprint.clone());
        Ok(blueprint)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_task::workflow::Document;

    use super::*;

    #[tokio::test]
    async fn namespace_cannot_evict_a_smaller_one() {
        let cache = Blueprints::default();
        let document = Document::from_json(r#"{"steps": [{"id": "a", "sleep": 0}]}"#).unwrap();
        let add = async |namespace, serial, bytes| {
            let graph = document.compile(&"w".parse().unwrap(), None);
            let compile = || graph.map(|graph| Blueprint { bytes, ..graph.into() });
            cache.get_or_compile((NamespaceId(namespace), serial), compile).await.unwrap();
        };
        add(1, 0, 1_000).await;
        for serial in 0..4 {
            add(2, serial, BYTES_MAX / 3).await;
        }
        assert!(cache.get((NamespaceId(1), 0)).is_some());
        assert!(cache.get((NamespaceId(2), 0)).is_none());
    }
}
