//! Runs openraft's conformance suite against the real store.

use boomerang_core::GroupId;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::fixture::StoreFixture;
use crate::log_store::LogStore;
use crate::state_machine::StateMachine;
use crate::types::TypeConfig;

struct TempStoreBuilder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, (StoreFixture, tempfile::TempDir)>
    for TempStoreBuilder
{
    async fn build(
        &self,
    ) -> Result<((StoreFixture, tempfile::TempDir), LogStore, StateMachine), StorageError<TypeConfig>>
    {
        let temp = tempfile::tempdir().expect("failed to create a temporary directory");
        let fixture = StoreFixture::open(temp.path());
        let log = fixture.log(GroupId(1));
        let mut machine = fixture.state_machine(GroupId(1));
        machine.gaps_allowed = true;
        Ok(((fixture, temp), log, machine))
    }
}

#[tokio::test]
async fn passes_openraft_conformance_suite() {
    Suite::test_all(TempStoreBuilder).await.unwrap();
}
