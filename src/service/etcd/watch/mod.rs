//! The service `Watch`.
//!
//! | file | what it does |
//! |---|---|
//! | `watches`, `stream` | the watches of one stream, and when they are served |
//! | `route` | serves a stream of watches here, or through another node |

mod route;
mod stream;
mod watches;

pub use route::WatchOptions;
