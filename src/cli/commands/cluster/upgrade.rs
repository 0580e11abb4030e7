//! `meridian cluster upgrade`: the last step after a newer release was installed on all nodes.

use crate::{failure::Failure, names::Names, options::Format, output::Output, remote::Remote};
use clap::Args;
use meridian_proto::v1;
use serde_json::json;

/// A node that has been silent for less than this may be restarting.
const RESTARTING_MS: u64 = 30_000;

/// Let the cluster use everything that a newer release has, after all nodes run it; no node can go back afterwards.
#[derive(Args, Debug)]
pub struct Upgrade {
    /// Only show whether all nodes run the newer release
    #[arg(long)]
    dry_run: bool,
}

/// Runs `meridian cluster upgrade`.
///
/// # Errors
/// When nodes run an older release or are out of contact, or the cluster gives no answer.
pub(crate) async fn run(args: &Upgrade, remote: &Remote, output: &mut Output) -> Result<(), Failure> {
    let reply = remote.admin().raise_feature_level(args.dry_run).await?;
    match output.format {
        Format::Json => output.json(&json!({
            "feature_level": reply.feature_level,
            "changed": reply.changed,
            "possible": reply.possible,
            "behind": reply.behind.iter().map(|node| json!({
                "node": node.node,
                "feature_level": (node.feature_level != 0).then_some(node.feature_level),
                "silent_ms": node.silent_ms,
            })).collect::<Vec<_>>(),
        })),
        Format::Plain => output.line(&reply.feature_level.to_string()),
        Format::Table => {
            let names = Names::ask(remote).await;
            sentences(&reply).iter().try_for_each(|text| output.sentence(&names.annotate(text)))
        }
    }
}

/// What was done or would be done, for people.
fn sentences(reply: &v1::RaiseFeatureLevelReply) -> Vec<String> {
    let v1::RaiseFeatureLevelReply { feature_level: now, possible, changed, behind } = reply;
    let first = if *changed {
        format!("the cluster has feature level {now} now; nodes of older releases are refused")
    } else if possible > now {
        format!(
            "all nodes know feature level {possible}; `meridian cluster upgrade` raises the cluster from {now} to it"
        )
    } else if behind.is_empty() {
        format!("the cluster has feature level {now}, the highest that its nodes know")
    } else {
        format!("the cluster has feature level {now}, which cannot be raised yet:")
    };
    let nodes = behind.iter().map(|node| match node.feature_level {
        0 if node.silent_ms < RESTARTING_MS => {
            format!(
                "n{} is out of contact, but answered recently: if it is restarting, try again in a few seconds",
                node.node
            )
        }
        0 => format!(
            "n{} is out of contact: start it; if it never comes back, remove it with `meridian node decommission`",
            node.node
        ),
        level => format!("n{} runs an older release, which knows only feature level {level}", node.node),
    });
    std::iter::once(first).chain(nodes).collect()
}

/// The feature level in the answer to `cluster status`, with a reminder if it can be raised.
pub(crate) fn level_of(status: &v1::ClusterStatusReply) -> String {
    match (status.feature_level, status.feature_level_possible) {
        (0, _) => "not known".to_owned(),
        (now, possible) if possible > now => format!("{now}; `meridian cluster upgrade` raises it to {possible}"),
        (now, _) => now.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_prevent_the_upgrade_are_named() {
        let behind = |node, feature_level, silent_ms| v1::NodeFeatureLevel { node, feature_level, silent_ms };
        let reply = v1::RaiseFeatureLevelReply {
            feature_level: 1,
            changed: false,
            possible: 1,
            behind: vec![behind(2, 1, 0), behind(3, 0, RESTARTING_MS), behind(4, 0, 2_000)],
        };
        let text = sentences(&reply);
        assert_eq!(text[0], "the cluster has feature level 1, which cannot be raised yet:");
        assert!(
            text[1].starts_with("n2 runs an older release") && text[2].starts_with("n3 is out of contact: start it"),
            "{text:?}"
        );
        assert!(text[3].contains("try again") && !text[3].contains("decommission"), "it is restarting: {text:?}");
        let ready = v1::RaiseFeatureLevelReply { possible: 2, behind: Vec::new(), ..reply.clone() };
        assert!(sentences(&ready)[0].contains("raises the cluster from 1 to it"));
        let done = v1::RaiseFeatureLevelReply { feature_level: 2, changed: true, ..ready };
        assert_eq!(sentences(&done).len(), 1);
    }

    #[test]
    fn the_status_reminds_of_an_upgrade_that_is_possible() {
        let status = |feature_level, feature_level_possible| {
            level_of(&v1::ClusterStatusReply { feature_level, feature_level_possible, ..Default::default() })
        };
        assert_eq!((status(0, 0), status(2, 2)), ("not known".to_owned(), "2".to_owned()));
        assert_eq!(status(1, 2), "1; `meridian cluster upgrade` raises it to 2");
    }
}
