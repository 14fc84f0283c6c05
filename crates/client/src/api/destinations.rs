//! Destinations: named endpoints that callbacks refer to.

use boomerang_wire::proto::PutDestinationRequest;

use super::{Destination, NewDestination, Result, required};
use crate::Client;

impl Client {
    /// Creates or replaces a destination.
    pub async fn put_destination(
        &self,
        name: &str,
        destination: NewDestination,
    ) -> Result<Destination> {
        let request = PutDestinationRequest { name: name.to_owned(), ..destination.into_message() };
        let stored = self.call_converted(request).await;
        required(stored.map_err(|error| error.strip_path("settings"))?.destination)
    }
}
