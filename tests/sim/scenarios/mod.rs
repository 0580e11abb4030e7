//! Scenarios that are written by hand. Some also add faults or checks to the random plans.

pub(crate) mod background;
pub(crate) mod catching_up;
pub(crate) mod checks;
pub(crate) mod clocks;
pub(crate) mod disconnects;
pub(crate) mod everywhere;
pub(crate) mod forming;
pub(crate) mod hindered;
pub(crate) mod keyspaces;
pub(crate) mod large;
pub(crate) mod leaders;
pub(crate) mod leases;
pub(crate) mod recoveries;
pub(crate) mod restarts;
pub(crate) mod snapshots;
pub(crate) mod splits;
pub(crate) mod starts;
pub(crate) mod transfers;
pub(crate) mod upgrades;
