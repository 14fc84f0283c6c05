//! Destinations: named endpoints that callbacks refer to.

use boomerang_wire::proto::{
    DeleteDestinationRequest, ListDestinationsRequest, PauseDestinationRequest,
};

use super::{Destination, NewDestination, Result, convert_all, not_empty, required};
use crate::Client;

impl Client {
    /// Creates or replaces a destination.
    pub async fn put_destination(
        &self,
        name: &str,
        destination: NewDestination,
    ) -> Result<Destination> {
        let stored = self.call(destination.into_message(name.to_owned())).await;
        required(stored.map_err(|error| error.strip_path("settings"))?.destination)
    }

    /// Returns a destination, without its credentials.
    pub async fn get_destination(&self, name: &str) -> Result<Destination> {
        let name = not_empty("name", name)?;
        required(self.call(ListDestinationsRequest { name }).await?.destinations.pop())
    }

    /// Returns the namespace's destinations, sorted by name.
    pub async fn list_destinations(&self) -> Result<Vec<Destination>> {
        Ok(convert_all(self.call(ListDestinationsRequest::default()).await?.destinations))
    }

    /// Makes attempts wait until the destination is resumed.
    pub async fn pause_destination(&self, name: &str) -> Result<Destination> {
        let request = PauseDestinationRequest { name: name.to_owned(), paused: true };
        required(self.call(request).await?.destination)
    }

    /// Resumes a paused destination.
    pub async fn resume_destination(&self, name: &str) -> Result<Destination> {
        let request = PauseDestinationRequest { name: name.to_owned(), paused: false };
        required(self.call(request).await?.destination)
    }

    /// Deletes a destination.
    pub async fn delete_destination(&self, name: &str) -> Result<()> {
        self.call(DeleteDestinationRequest { name: name.to_owned() }).await.map(drop)
    }
}
