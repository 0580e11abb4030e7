//! Programs that were written for the last release: its examples, and a program that uses all of `meridian::client`.

#[path = "0.8/examples/basics.rs"]
mod basics;
#[path = "0.8/examples/leaderboard.rs"]
mod leaderboard;
#[path = "0.8/examples/live_config.rs"]
mod live_config;
#[path = "0.8/examples/one_worker.rs"]
mod one_worker;
#[path = "0.8/program.rs"]
mod program;
#[path = "0.8/examples/queue.rs"]
mod queue;
#[path = "0.8/examples/ranges.rs"]
mod ranges;
#[path = "0.8/examples/rate_limiter.rs"]
mod rate_limiter;
#[path = "0.8/examples/services.rs"]
mod services;
#[path = "0.8/examples/sessions.rs"]
mod sessions;
#[path = "0.8/examples/transactions.rs"]
mod transactions;
