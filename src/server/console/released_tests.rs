//! The reports that nodes of the releases sent for the console.

use super::messages::NodeReport;
use crate::recorded::is_unchanged;
use meridian_transport::Kind;
use prost::Message as _;

#[test]
fn reports_of_nodes_are_unchanged() {
    is_unchanged(Kind::NodeReport, false, |body| NodeReport::decode(body).unwrap().encode_to_vec().into());
}
