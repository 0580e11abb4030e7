//! A connection that several commands use, one after the other. `meridian shell` has one.

use meridian_client::Client;
use parking_lot::Mutex;
use std::sync::Arc;

/// The connection of the last command, for the next one. All clones share it.
#[derive(Clone, Default, Debug)]
pub struct Kept(Arc<Mutex<Option<Connection>>>);

#[derive(Debug)]
struct Connection {
    made_with: Vec<String>,
    client: Client,
}

impl Kept {
    /// The connection, if it was made with these options.
    #[must_use]
    pub fn client(&self, made_with: &[String]) -> Option<Client> {
        let kept = self.0.lock();
        kept.as_ref().filter(|kept| kept.made_with == made_with).map(|kept| kept.client.clone())
    }

    /// Keeps a connection that was made with these options, instead of the last one.
    pub fn keep(&self, made_with: Vec<String>, client: Client) {
        *self.0.lock() = Some(Connection { made_with, client });
    }

    /// Lets the next command connect again.
    pub fn forget(&self) {
        *self.0.lock() = None;
    }
}
