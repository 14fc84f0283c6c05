//! A node whose store was damaged, and was put aside: it gets its replicas from the others, under new ids.
//!
//! The old ones have voted, and have said of entries that they are on disk; under their ids nobody may speak again. So the node holds
//! nothing until the table names it nowhere, which it sees to by draining itself, and then gets replicas as a new node does.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Control, ControlError, backoff, wait};
use crate::files;
use crate::files::FileError;
use crate::state::Cluster;

/// There from before the store is put aside until the node may hold replicas again.
const LOST_FILE: &str = "lost.json";
/// So often it is said what is waited for.
const SAY_EVERY: Duration = Duration::from_secs(10);

/// What the node remembers of it while it comes back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// Name of the folder in which the damaged store is.
    kept: String,
    /// The node has drained itself, and takes that back in the end.
    drains_itself: bool,
}

impl Lost {
    /// `None` unless the node is to begin with an empty store, or has begun so and holds nothing yet.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, FileError> {
        files::read(&data_dir.join(LOST_FILE))
    }

    /// Returns when it is on disk. The store is to be kept where nothing is yet.
    pub fn begin(data_dir: &Path) -> Result<Self, FileError> {
        let mut names = (1..).map(|number| format!("damaged-db-{number}"));
        let kept = names.find(|name| !data_dir.join(name).exists()).expect("a disk has no end of names");
        let lost = Self { kept, drains_itself: false };
        lost.write(data_dir)?;
        Ok(lost)
    }

    fn write(&self, data_dir: &Path) -> Result<(), FileError> {
        files::write(&data_dir.join(LOST_FILE), self)
    }

    pub fn kept_in(&self, data_dir: &Path) -> PathBuf {
        data_dir.join(&self.kept)
    }

    /// Returns when this node may hold replicas again. It is registered, and `cluster` is told what etcd says.
    pub async fn come_back(mut self, control: &Control, cluster: &Cluster, data_dir: &Path) -> Result<(), FileError> {
        let node_id = cluster.node_id();
        // The first view that has this node was read after it had registered.
        let _ = control.views.clone().wait_for(|view| view.ids.contains_key(&node_id)).await;
        let kept = self.kept_in(data_dir);
        let is_named = || {
            let in_etcd = control.view().table().values().any(|row| row.on(node_id).is_some());
            // What this node goes by, which may be older: from it, replicas are made.
            in_etcd || cluster.table().borrow().values().any(|row| row.on(node_id).is_some())
        };
        let (mut views, mut tables) = (control.views.clone(), cluster.table());
        while is_named() {
            // Again, if an operator says meanwhile that it may hold replicas: it may not hold these.
            if !control.view().drains.contains(&node_id) {
                tracing::warn!(
                    "the replicas of this node are lost: it is drained, and then gets new ones from the others"
                );
                self.drains_itself = true;
                // Before it does, or that would be taken for the operator's doing after the next start.
                self.write(data_dir)?;
                until_done(&kept, async || control.drain(node_id).await).await;
            }
            let news = async {
                tokio::select! {
                    _ = views.changed() => {}
                    _ = tables.changed() => {}
                }
            };
            if timeout(SAY_EVERY, news).await.is_err() {
                say(&kept, "the groups have not gone on without the lost replicas of this node yet");
            }
        }
        if self.drains_itself {
            until_done(&kept, async || control.undrain(node_id).await).await;
        }
        files::remove(&data_dir.join(LOST_FILE))
    }
}

/// With the way back, which only an operator can choose.
fn say(kept: &Path, why: &str) {
    tracing::warn!(
        kept = %kept.display(),
        why,
        "this node waits until the others have everything. If too many of them are lost as well, stop it, delete 'db' and lost.json in its \
         data folder, and rename the folder that is kept to 'db': then it goes on with what is left there"
    );
}

/// Tries again until it works: etcd may be away, and the others may be, too.
async fn until_done(kept: &Path, attempt: impl AsyncFn() -> Result<(), ControlError>) {
    let mut pauses = backoff();
    while let Err(error) = attempt().await {
        say(kept, &error.to_string());
        wait(&mut pauses).await;
    }
}
