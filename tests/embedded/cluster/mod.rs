//! Nodes and partitions that fail, move and change, by themselves or by an operator's command.

mod backup_times;
mod balance;
mod dropped;
mod ended;
mod failures;
mod healing;
mod health;
mod operator;
mod recovery;
mod repeated;
mod replicas;
mod sizing;
mod splits;
mod upgrades;
