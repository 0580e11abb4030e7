use super::{
    facts::{Data, Facts, Node, Status},
    folder::State,
    package::{Kind, Package, digest},
    plan::{BACKUP_ENV, CA, Files, NODE_TOML, Plan, Role, Step, Survey},
    spec::{Backup, Spec},
};

fn files(survey: &Survey, at: usize) -> Files {
    Files::from([
        (NODE_TOML.into(), survey.state.spec.node_toml(&survey.state.spec.hosts[at])),
        (CA.into(), "ca".into()),
    ])
}

fn plan(survey: &Survey, package: &str, rolls: bool) -> Plan {
    let package =
        Package { kind: Kind::Binary, digest: package.into(), processor: Some("x86_64".into()), others: Vec::new() };
    survey.plan(&package, &Vec::from_iter(survey.hosts().map(|at| files(survey, at))), rolls)
}

fn up(survey: &Survey) -> Plan {
    plan(survey, "old", false)
}

pub(super) fn host(survey: &mut Survey, at: usize) -> &mut Facts {
    survey.facts[at].as_mut().unwrap()
}

/// Three empty hosts.
fn empty() -> Survey {
    let mut spec = Spec::parse("hosts = ['h1', 'h2', 'h3']").unwrap();
    spec.complete(|name| Ok(name.to_owned())).unwrap();
    let facts =
        |at| Facts::parse(&format!("processor x86_64\nmachine {at}\nmemory_kib 4000000\ndisk_kib 4000000")).unwrap();
    Survey {
        state: State { spec, ..State::default() },
        facts: (0..3).map(facts).map(Ok).collect(),
        status: Status::default(),
    }
}

/// The same hosts after `up` with the package "old".
pub(super) fn running() -> Survey {
    let mut survey = empty();
    for (at, id) in (0..3).zip(1..) {
        survey.facts[at] = Ok(Facts {
            data: Data::Member { cluster: "c".into(), node: id },
            runs: true,
            release: "0.3.0".into(),
            installed: "old".into(),
            started: survey.revision(at, "old"),
            enabled: vec!["meridian.service".into()],
            files: files(&survey, at).into_iter().map(|(path, text)| (path, digest(text))).collect(),
            ..host(&mut survey, at).clone()
        });
        survey.status.nodes.push(Node {
            id,
            address: format!("h{id}:7170"),
            alive: true,
            progress: None,
            standing: "active".into(),
        });
    }
    survey.learn(Some(&digest("ca")));
    survey
}

#[test]
fn up_does_only_the_steps_that_are_missing() {
    let mut survey = empty();
    host(&mut survey, 1).uploaded = "old".into();
    host(&mut survey, 2).installed = "old".into();
    let all = [Step::Upload, Step::Install, Step::Write(vec![NODE_TOML.into(), CA.into()]), Step::Start];
    let first = up(&survey);
    assert!(first.forms && first.faults.is_empty(), "{first:?}");
    assert_eq!(first.steps, [&all[..], &all[1..], &all[2..]]);
    let again = up(&running());
    assert!(
        !again.forms && again.steps.concat().is_empty() && again.faults.is_empty() && again.notes.is_empty(),
        "{again:?}"
    );
}

#[test]
fn each_check_names_its_host() {
    let check = |expected: &str, spoil: fn(&mut Facts)| {
        let mut survey = empty();
        spoil(host(&mut survey, 1));
        let faults = up(&survey).faults;
        assert!(faults.len() == 1 && faults[0].starts_with("h2: ") && faults[0].contains(expected), "{faults:?}");
    };
    check("processor is aarch64", |facts| facts.processor = "aarch64".into());
    check("port 7270", |facts| facts.busy_ports = vec![22, 7270]);
    check("disk has 9 MiB", |facts| facts.disk_mib = 9);
    check("memory has 9 MiB", |facts| facts.memory_mib = 9);
    check("by 60 s", |facts| facts.clock_ms = (-60_000, 10));
    check("cannot look up h3", |facts| facts.unresolved = vec!["h3".into()]);
    check("set up by hand", |facts| facts.runs = true);
    check("certificates of another cluster", |facts| facts.files.extend([(CA.into(), digest("other"))]));
    check("same machine as h1", |facts| facts.machine = "0".into());
    check("written by hand", |facts| facts.by_hand = vec![NODE_TOML.into(), BACKUP_ENV.into()]);
}

#[test]
fn a_slow_answer_is_no_wrong_clock_and_a_member_starts_with_a_full_disk() {
    let mut survey = running();
    host(&mut survey, 0).clock_ms = (8_000, 8_000);
    host(&mut survey, 1).disk_mib = 0;
    host(&mut survey, 1).runs = false;
    let plan = up(&survey);
    assert_eq!((plan.faults.len(), plan.notes.len(), plan.steps.concat()), (0, 1, vec![Step::Start]));
}

#[test]
fn a_cluster_is_formed_only_if_none_can_exist() {
    // Each host is empty, silent, damaged or a member. The folder has nothing, the CA, or also the id of the cluster.
    for case in 0..4_usize.pow(3) * 3 {
        let (mut survey, old, knowledge) = (empty(), running(), case / 64);
        for at in 0..3 {
            match (case >> (2 * at)) % 4 {
                1 => survey.facts[at] = Err("no route".into()),
                2 => host(&mut survey, at).data = Data::Unknown,
                3 => survey.facts[at] = old.facts[at].clone(),
                _ => {}
            }
        }
        if knowledge == 2 {
            survey.state = old.state;
        }
        survey.learn((knowledge > 0).then(|| digest("ca")).as_ref());
        let plan = up(&survey);
        assert_eq!(plan.forms && plan.faults.is_empty(), case % 64 == 0 && knowledge < 2, "{case}: {plan:?}");
    }
}

#[test]
fn up_leaves_out_a_silent_or_emptied_member_and_roll_refuses() {
    for (facts, expected) in [(Err("no route".to_owned()), "h3: no route"), (empty().facts.remove(2), "`replace h3`")] {
        let mut survey = running();
        survey.facts[2] = facts;
        host(&mut survey, 0).runs = false;
        let found = up(&survey);
        assert_eq!(found.steps, [vec![Step::Start], vec![], vec![]]);
        assert!(found.faults.is_empty() && found.left_out[0].contains(expected), "{found:?}");
        assert_eq!(plan(&survey, "old", true).faults, found.left_out);
    }
}

#[test]
fn up_gives_new_settings_only_to_the_members_that_it_starts() {
    let mut survey = running();
    survey.state.spec.etcd_port = Some(2379);
    host(&mut survey, 2).runs = false;
    let plan = plan(&survey, "new", false);
    assert_eq!(plan.steps, [vec![], vec![], vec![Step::Write(vec![NODE_TOML.into()]), Step::Start]]);
    assert!(plan.notes[0].contains("until `roll`"));
    survey.state.drained = Some(1);
    assert_eq!(up(&survey).steps.concat(), [Step::Start], "a roll has stopped at h1");
}

#[test]
fn an_interrupted_roll_continues_or_goes_back() {
    let mut survey = running();
    for at in [0, 1] {
        host(&mut survey, at).installed = "new".into();
        host(&mut survey, at).started = survey.revision(at, "new");
    }
    (survey.state.rolled, survey.state.drained, survey.status.nodes[1].alive) = (vec!["h1".into()], Some(2), false);
    let with = |last| vec![Step::Upload, Step::Install, last];
    assert_eq!(plan(&survey, "new", true).steps, [vec![], vec![Step::Start], with(Step::Restart)]);
    assert_eq!(plan(&survey, "old", true).steps, [with(Step::Restart), with(Step::Start), vec![Step::Restart]]);
}

#[test]
fn a_removed_node_is_stopped_and_its_emptied_host_is_new() {
    let mut survey = running();
    survey.status.nodes[2].standing = "removed".into();
    assert_eq!(up(&survey).steps.concat(), [Step::Retire]);
    host(&mut survey, 2).data = Data::Empty;
    assert_eq!(survey.role(2), Role::New);
}

#[test]
fn a_node_that_is_no_longer_listed_is_stopped_only_if_the_cluster_confirms_its_removal() {
    let mut survey = running();
    survey.status.cluster_id = "c".into();
    assert!(survey.unlisted(&survey.status).is_empty());
    survey.status.nodes.pop();
    assert_eq!(survey.unlisted(&survey.status), [3].into());
    assert_eq!(survey.role(2), Role::Member(3));
    survey.status.add_removed(3);
    assert_eq!(up(&survey).steps.concat(), [Step::Retire]);
}

#[test]
fn backups_move_to_their_host_and_those_set_up_by_hand_stay() {
    let (mut survey, backup) = (running(), Backup { target: "/b".into(), ..Backup::default() });
    survey.state.spec.backup = Some(backup.clone());
    for at in [1, 2] {
        host(&mut survey, at).files.insert(BACKUP_ENV.into(), "digest".into());
    }
    host(&mut survey, 2).by_hand.push(BACKUP_ENV.into());
    assert_eq!(up(&survey).steps, [vec![Step::Backups(backup.units())], vec![Step::Backups(vec![])], vec![]]);
}

#[test]
fn a_host_is_compared_with_the_package_for_its_processor() {
    let of = |digest: &str, processor: &str, others| Package {
        kind: Kind::Archive,
        digest: digest.into(),
        processor: Some(processor.into()),
        others,
    };
    let mut survey = running();
    host(&mut survey, 1).processor = "aarch64".into();
    let files = Vec::from_iter(survey.hosts().map(|at| files(&survey, at)));

    let plan = survey.plan(&of("old", "x86_64", vec![of("arm", "aarch64", Vec::new())]), &files, true);
    assert!(plan.faults.is_empty(), "{:?}", plan.faults);
    assert_eq!(Vec::from_iter(plan.steps.iter().map(|steps| steps.contains(&Step::Upload))), [false, true, false]);
}
