//! The definitions that this node has compiled, so that a start does not compile one.

use std::collections::HashMap;
use std::sync::Arc;

use boomerang_shard::workflows::Blueprint;
use boomerang_task::NamespaceId;
use boomerang_task::locks::Mutex;

const BYTES_MAX: usize = 64 * 1024 * 1024;

/// A version, by the change to its namespace's catalog that stored it.
type Serial = (NamespaceId, u64);

#[derive(Default)]
pub(crate) struct Blueprints {
    known: Mutex<HashMap<Serial, Arc<Blueprint>>>,
    /// Held while one is compiled: a burst of starts compiles once.
    compiling: tokio::sync::Mutex<()>,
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
        let _turn = self.compiling.lock().await;
        if let Some(known) = self.get(serial) {
            return Ok(known);
        }
        let blueprint = Arc::new(boomerang_base::blocking::in_place(compile)?);
        let mut known = self.known.lock();
        if known.values().map(|known| known.bytes).sum::<usize>() + blueprint.bytes > BYTES_MAX {
            known.clear();
        }
        known.insert(serial, blueprint.clone());
        Ok(blueprint)
    }
}
