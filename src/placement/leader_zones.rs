//! Checks the [zones of leaders](meridian_map::leader_zones) that a command names.

pub use meridian_map::leader_zones::LeaderZones;

use crate::{
    command::{Field, Refusal},
    limits::{LABEL_BYTES_MAX, LEADER_ZONES_MAX},
    map::Map,
};
use std::collections::BTreeSet;

/// Most zones that an error names.
const NAMED_MAX: usize = 20;

fn refuse(why: String) -> Result<(), Refusal> {
    Err(Refusal::FieldInvalid { field: Field::LeadersIn, why })
}

/// Checks the limits of a list of zones.
///
/// # Errors
/// [`Refusal::FieldInvalid`].
pub fn check_list(zones: &[String]) -> Result<(), Refusal> {
    if zones.len() > LEADER_ZONES_MAX {
        return refuse(format!("leaders can have at most {LEADER_ZONES_MAX} zones, not {}", zones.len()));
    }
    for (at, zone) in zones.iter().enumerate() {
        if zone.is_empty() || zone.len() > LABEL_BYTES_MAX {
            return refuse(format!("the name of a zone has 1 to {LABEL_BYTES_MAX} bytes, not {}", zone.len()));
        }
        if zones[..at].contains(zone) {
            return refuse(format!("the zone {zone:?} is named twice"));
        }
    }
    Ok(())
}

/// Checks the limits of a list of zones, and that each zone has a node.
pub(crate) fn check(map: &Map, zones: &[String]) -> Result<(), Refusal> {
    check_list(zones)?;
    let nodes = map.nodes().values().filter(|node| node.standing.is_present() && !node.zone.is_empty());
    let known: BTreeSet<&str> = nodes.map(|node| node.zone.as_str()).collect();
    let Some(unknown) = zones.iter().find(|zone| !known.contains(zone.as_str())) else { return Ok(()) };
    let named = known.iter().copied().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    let advice = match known.len() {
        0 => "no node has a zone: start the nodes with --zone".to_owned(),
        1..=NAMED_MAX => format!("the zones are: {named}"),
        _ => format!("the zones are: {named}, and more that `meridian node list` shows"),
    };
    refuse(format!("no node is in the zone {unknown:?}; {advice}"))
}
