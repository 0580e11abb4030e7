//! Programs that were written for the releases: their examples, and programs that use all of `meridian::client`.
//! An example that a release left unchanged is only in the folder of the earlier one.

#[path = "0.1/examples/basics.rs"]
mod basics_1;
#[path = "0.2/examples/basics.rs"]
mod basics_2;
#[path = "0.7/examples/leaderboard.rs"]
mod leaderboard;
#[path = "0.2/examples/live_config.rs"]
mod live_config;
#[path = "0.3/examples/live_config.rs"]
mod live_config_3;
#[path = "0.7/examples/live_config.rs"]
mod live_config_7;
#[path = "0.2/examples/one_worker.rs"]
mod one_worker;
#[path = "0.3/program.rs"]
mod program_3;
#[path = "0.4/program.rs"]
mod program_4;
#[path = "0.5/program.rs"]
mod program_5;
#[path = "0.6/program.rs"]
mod program_6;
#[path = "0.7/program.rs"]
mod program_7;
#[path = "0.7/examples/queue.rs"]
mod queue;
#[path = "0.1/examples/ranges.rs"]
mod ranges_1;
#[path = "0.2/examples/ranges.rs"]
mod ranges_2;
#[path = "0.7/examples/rate_limiter.rs"]
mod rate_limiter;
#[path = "0.2/examples/services.rs"]
mod services;
#[path = "0.1/examples/sessions.rs"]
mod sessions_1;
#[path = "0.2/examples/sessions.rs"]
mod sessions_2;
#[path = "0.2/examples/transactions.rs"]
mod transactions;
