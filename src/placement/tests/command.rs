use super::*;
use crate::access::{Grant, Right, Token, User};
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_base::key::hex;
use meridian_base::key::{KeyspaceId, PartitionId};

fn process() -> RegisterNode {
    RegisterNode {
        cluster_id: "c1".to_owned(),
        uuid: "u".to_owned(),
        address: "h:1".to_owned(),
        zone: "z".to_owned(),
        weight_milli: 1_500,
        previous: Some(NodeId(300)),
        ephemeral: true,
    }
}

fn bootstrap(feature_level: Level) -> Command {
    Command::Bootstrap {
        cluster_id: "c1".to_owned(),
        node: process(),
        replicas_default: 3,
        feature_level,
        is_closed: false,
        requires_tls: false,
    }
}

fn set_user() -> Command {
    let grant = Grant { prefix: "p".into(), ..Grant::new(Right::Write, "ks") };
    let token = Token { id: "a1".to_owned(), sha256: "h".into(), expires_ms: 300 };
    let user = User { grants: vec![grant], tokens: vec![token], ..User::default() };
    Command::SetUser(SetUser { name: "u".to_owned(), was: 5, user: Some(user), ..SetUser::default() })
}

fn commands() -> Vec<Command> {
    let partition = PartitionId(7);
    let create = CreateKeyspace {
        name: "ks".to_owned(),
        kind: KeyKind::Integer { max: 1_000 },
        layout: Layout::Hashed,
        replicas: 3,
        split_points: SplitPoints::Even(8),
        avoid: BTreeSet::from([NodeId(2)]),
    };
    let with_points = CreateKeyspace {
        kind: KeyKind::Bytes,
        layout: Layout::Ordered,
        split_points: SplitPoints::At(vec![Bytes::from_static(b"m")]),
        ..create.clone()
    };
    let target =
        Step::SetTarget { partition, epoch: Epoch { bounds: 1, members: 2 }, nodes: vec![NodeId(4), NodeId(5)] };
    let members = vec![Replica { id: ReplicaId(8), node: NodeId(4) }];
    vec![
        bootstrap(Level::FIRST),
        Command::RegisterNode(process()),
        Command::CreateKeyspace(create),
        Command::CreateKeyspace(with_points),
        Command::DropKeyspace { name: "ks".to_owned() },
        Command::ReportMembers { partition, members_epoch: 9, members },
        Command::Step(target),
        Command::Step(Step::SetInitializer { partition, from: ReplicaId(8), to: ReplicaId(9) }),
        Command::SetStanding { node: NodeId(4), standing: Standing::Leaving },
        Command::StartSplit { partition: PartitionId(3), bounds: 2, at: Bytes::from_static(b"m") },
        Command::ReportSplit { partition: PartitionId(3), child: PartitionId(9) },
        Command::StartMerge { pair: [PartitionId(3), PartitionId(9)], bounds: [2, 1] },
        Command::CancelMerge { pair: [PartitionId(3), PartitionId(9)] },
        Command::ReportMerge { pair: [PartitionId(3), PartitionId(9)], bounds: 3 },
        Command::ReportMergeCancelled { pair: [PartitionId(3), PartitionId(9)], bounds: 3 },
        Command::RecoverPartition(RecoverPartition {
            partition,
            epoch: Epoch { bounds: 1, members: 2 },
            survivor: ReplicaId(8),
            last_term: 4,
            last_index: 300,
            term: 5,
            wall_ms: 6,
        }),
    ]
}

#[test]
fn command_bytes_are_golden_and_come_back() {
    let golden = [
        "0300026331026331017503683a31017adc0b01ac020103",
        "0301026331017503683a31017adc0b01ac0201",
        "0302026b7301e807010300080102",
        "0302026b730000030101016d0102",
        "0303026b73",
        "03040709010804",
        "030500070102020405",
        "030501070809",
        "03060403",
        "03070302016d",
        "03080309",
        "030903090201",
        "030a0309",
        "030b030903",
        "030c030903",
        "030d0701020804ac020506",
    ];
    let bytes: Vec<Bytes> = commands().iter().map(Command::encode).collect();
    assert_eq!(bytes.iter().map(|bytes| hex(bytes)).collect::<Vec<_>>(), golden);
    for (bytes, command) in bytes.iter().zip(commands()) {
        assert_eq!(Command::decode(bytes), Ok(command));
    }
}

#[test]
fn commands_that_do_not_fit_into_format_3_have_format_4() {
    let golden = [
        (bootstrap(Level::from_number(2)), "040a170300026331026331017503683a31017adc0b01ac0201031002"),
        (Command::RaiseFeatureLevel(Level::from_number(2)), "041a020802"),
        (set_user(), "04521e0a017510051a170a09080212026b731a0170120a0a02613112016818ac02"),
        (Command::RequireTls, "042200"),
    ];
    for (command, bytes) in golden {
        assert_eq!(hex(&command.encode()), bytes);
        assert_eq!(Command::decode(&command.encode()), Ok(command));
    }
    let Command::Bootstrap { cluster_id, node, replicas_default, feature_level, .. } = bootstrap(Level::from_number(2))
    else {
        unreachable!("it is one")
    };
    let (is_closed, requires_tls) = (false, true);
    let encrypted = Command::Bootstrap { cluster_id, node, replicas_default, feature_level, is_closed, requires_tls };
    assert_eq!(Command::decode(&encrypted.encode()), Ok(encrypted));
    assert!(commands().iter().all(|command| command.encode()[0] == 3));
    let newer = Command::decode(&[4, 0xfa, 0x7f, 0]).unwrap_err();
    assert_eq!(newer.why, "only a newer release knows it");
}

fn refusals() -> Vec<(Refusal, ErrorKind)> {
    let partition = PartitionId(7);
    let why = || "why".to_owned();
    vec![
        (Refusal::NotInitialized, ErrorKind::NotInitialized),
        (Refusal::ClusterMismatch { ours: why(), theirs: why() }, ErrorKind::ClusterMismatch),
        (Refusal::IdentityMismatch { uuid: why(), claimed: NodeId(1), known: why() }, ErrorKind::IdentityMismatch),
        (Refusal::AddressTaken { address: why(), node: NodeId(5) }, ErrorKind::IdentityMismatch),
        (Refusal::FieldInvalid { field: Field::SplitAt, why: why() }, ErrorKind::InvalidField),
        (Refusal::NameInvalid(why()), ErrorKind::NameInvalid),
        (Refusal::KeyspaceExists { name: why(), differs: why() }, ErrorKind::KeyspaceExists),
        (Refusal::LimitReached { what: why(), limit: 5 }, ErrorKind::Overloaded),
        (Refusal::PartitionUnknown(partition), ErrorKind::WrongPartition),
        (Refusal::ReportInvalid { partition, why: why() }, ErrorKind::Internal),
        (Refusal::StepOutdated { partition, why: why() }, ErrorKind::WrongPartition),
        (Refusal::NodeUnknown(NodeId(5)), ErrorKind::NodeUnknown),
        (Refusal::NodeRemoved(NodeId(5)), ErrorKind::NodeRemoved),
        (
            Refusal::StandingRefused { node: NodeId(5), now: Standing::Active, asked: Standing::Leaving, why: why() },
            ErrorKind::NodeNeeded,
        ),
        (Refusal::NoNodeForReplicas, ErrorKind::NodeNeeded),
        (Refusal::SplitImpossible { partition, at: why(), why: why() }, ErrorKind::InvalidField),
        (Refusal::MergeImpossible { left: partition, right: PartitionId(8), why: why() }, ErrorKind::InvalidField),
        (Refusal::RecoverImpossible { partition, why: why() }, ErrorKind::InvalidField),
    ]
}

#[test]
fn answer_bytes_are_golden_and_come_back() {
    let keyspace = Keyspace {
        id: KeyspaceId(2),
        name: "ks".to_owned(),
        kind: KeyKind::Bytes,
        layout: Layout::Ordered,
        replicas: 3,
    };
    let warnings = vec!["w".to_owned()];
    let replies = [
        Reply::Bootstrapped { cluster_id: "c".to_owned(), created: true },
        Reply::Registered { node: NodeId(5), created: false },
        Reply::KeyspaceCreated { keyspace, partitions: 8, created: true, warnings },
        Reply::KeyspaceDropped { dropped: true },
        Reply::Reported { changed: true },
        Reply::Stepped,
        Reply::StandingSet { standing: Standing::Draining, changed: true },
        Reply::Splitting { child: PartitionId(9) },
        Reply::Merging { map_version: 300 },
        Reply::Recovering { replica: ReplicaId(8) },
    ];
    let answers: Vec<Answer> =
        replies.into_iter().map(Ok).chain(refusals().into_iter().map(|(refusal, _)| Err(refusal))).collect();
    let golden = [
        "030000016301",
        "0300010500",
        "03000202026b730000030801010177",
        "03000301",
        "03000401",
        "030005",
        "0300060201",
        "03000709",
        "030008ac02",
        "03000908",
        "030100",
        "0301010377687903776879",
        "030102037768790103776879",
        "0301030377687905",
        "0301040803776879",
        "03010503776879",
        "0301060377687903776879",
        "0301070377687905",
        "03010807",
        "0301090703776879",
        "03010a0703776879",
        "03010b05",
        "03010c05",
        "03010d05000303776879",
        "03010e",
        "03010f070377687903776879",
        "030110070803776879",
        "0301110703776879",
    ];
    let bytes: Vec<Bytes> = answers.iter().map(encode_answer).collect();
    assert_eq!(bytes.iter().map(|bytes| hex(bytes)).collect::<Vec<_>>(), golden);
    for (bytes, answer) in bytes.iter().zip(answers) {
        assert_eq!(decode_answer(bytes), Ok(answer));
    }
}

#[test]
fn refusals_become_errors_that_did_not_happen() {
    for (refusal, kind) in refusals() {
        let error = Error::from(refusal.clone());
        assert_eq!((error.kind(), error.outcome), (kind, Some(Outcome::NotApplied)), "{refusal:?}");
        assert_eq!(error.message, refusal.to_string());
    }
    let error = Error::from(Refusal::FieldInvalid { field: Field::SplitAt, why: "why".to_owned() });
    assert_eq!(error.field, "split_at");
    assert!(Error::from(Refusal::LimitReached { what: "nodes".to_owned(), limit: 1 }).retry_after_ms == 0);
}
