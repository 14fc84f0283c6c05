//! The etcd requests of `boomerang doctor`. None of them changes a key or the revision.

use std::time::{Duration, Instant};

use super::client::{EtcdConnector, with_timeout};
use super::view::View;
use crate::error::EtcdError;

pub struct EtcdProbe {
    /// `None` if etcd does not show its status to this user.
    pub version: Option<String>,
    /// Alarms and other errors in the member's status.
    pub alarms: Vec<String>,
    /// The cluster's keys.
    pub view: View,
    /// How long it took to read them, which involves a quorum of etcd's members.
    pub read_time: Duration,
    /// Why the cluster's keys cannot be written.
    pub write_error: Option<EtcdError>,
}

/// Connects as a node does. Fails if the cluster's keys cannot be read.
pub async fn probe(link: &EtcdConnector) -> Result<EtcdProbe, EtcdError> {
    let mut client = Box::pin(link.connect()).await?;
    let status = match with_timeout(client.raw.status()).await {
        Err(EtcdError::Timeout) => return Err(EtcdError::Timeout),
        // Any error other than a missing permission recurs in the next request.
        status => status.ok(),
    };
    let started = Instant::now();
    let view = client.view(link.keys.prefix()).await?;
    let read_time = started.elapsed();
    // Deleting a key requires write permission, even though this one never exists.
    let key = format!("{}doctor", link.keys.prefix());
    let write_error = with_timeout(client.raw.delete(key, None)).await.err();
    Ok(EtcdProbe {
        version: status.as_ref().map(|status| status.version().to_owned()),
        alarms: status.map(|status| status.errors().to_vec()).unwrap_or_default(),
        view,
        read_time,
        write_error,
    })
}
