use super::{tests::changes_nothing, *};
use crate::access::{
    ALL, ANONYMOUS, CommonNames, EtcdUser, Grant, Keys, REVOKED_MAX, Right, Role, SetRole, SetUser, Token, User,
};
use crate::command::Field;
use meridian_base::key::hex;

fn cluster() -> State {
    tests::cluster(1)
}

fn set(name: &str, was: u64, user: Option<User>) -> Command {
    Command::SetUser(SetUser { name: name.to_owned(), was, user, ..SetUser::default() })
}

fn may(right: Right, keyspace: &str) -> User {
    User { grants: vec![Grant::new(right, keyspace)], ..User::default() }
}

fn with_token(id: &str) -> User {
    let token = Token { id: id.to_owned(), sha256: vec![1; 32].into(), expires_ms: 0 };
    User { tokens: vec![token], ..may(Right::Write, "orders") }
}

const CHANGED: Answer = Ok(Reply::Reported { changed: true });
const UNCHANGED: Answer = Ok(Reply::Reported { changed: false });

#[test]
fn a_user_changes_only_from_the_record_that_the_command_names() {
    let mut state = cluster();
    assert_eq!(state.apply(set("shop", 0, Some(with_token("a1")))), CHANGED);
    let first = state.map().version();
    let record = |state: &State| state.map().users().account("shop").map(|account| account.user.clone());
    assert_eq!(record(&state), Some(User { version: first, ..with_token("a1") }));
    // Sent twice, then based on an old record.
    assert_eq!(changes_nothing(&mut state, set("shop", 0, Some(with_token("a1")))), UNCHANGED);
    let old = changes_nothing(&mut state, set("shop", 0, Some(may(Right::Admin, ALL))));
    assert!(matches!(old, Err(Refusal::FieldInvalid { field: Field::Was, .. })), "{old:?}");
    assert_eq!(state.apply(set("shop", first, Some(may(Right::Read, "orders")))), CHANGED);
    assert_eq!(state.apply(set("shop", first + 1, None)), CHANGED);
    assert_eq!(changes_nothing(&mut state, set("shop", first + 1, None)), UNCHANGED);
    assert_eq!((record(&state), state.map().users().version()), (None, first + 2));
}

#[test]
fn the_anonymous_user_keeps_its_record_when_it_is_removed() {
    let mut state = cluster();
    assert!(state.map().users().is_open());
    assert_eq!(state.apply(set(ANONYMOUS, 0, None)), CHANGED);
    assert!(!state.map().users().is_open());
    let was = state.map().version();
    assert_eq!(changes_nothing(&mut state, set(ANONYMOUS, was, None)), UNCHANGED);
    assert_eq!(state.apply(set(ANONYMOUS, was, Some(may(Right::Admin, ALL)))), CHANGED);
    assert!(state.map().users().is_open());
}

#[test]
fn wrong_records_are_refused() {
    let mut state = cluster();
    assert_eq!(state.apply(set("shop", 0, Some(with_token("a1")))), CHANGED);
    let prefixed = |grant: Grant| User { grants: vec![Grant { prefix: "p".into(), ..grant }], ..User::default() };
    let twice = User { tokens: [with_token("b2").tokens, with_token("b2").tokens].concat(), ..User::default() };
    let short = Token { id: "b2".to_owned(), sha256: vec![1; 31].into(), expires_ms: 0 };
    for (name, user) in [
        ("_x", User::default()),
        ("a b", User::default()),
        ("x", may(Right::Nothing, "orders")),
        ("x", may(Right::Read, "Orders")),
        ("x", prefixed(Grant::new(Right::Read, ALL))),
        ("x", prefixed(Grant::new(Right::Admin, "orders"))),
        ("x", with_token("a1")),
        ("x", with_token("a.1")),
        ("x", twice),
        ("x", User { tokens: vec![short], ..User::default() }),
        (ANONYMOUS, with_token("c3")),
    ] {
        let answer = changes_nothing(&mut state, set(name, 0, Some(user)));
        assert!(matches!(answer, Err(Refusal::FieldInvalid { .. } | Refusal::NameInvalid(_))), "{name}: {answer:?}");
    }
}

#[test]
fn a_user_beyond_the_limit_is_refused() {
    // This level has a quarter of today's limit, which is much quicker to reach.
    let mut state = tests::cluster_at(Level::from_number(3), 1);
    for index in 0..state.rules().users_max {
        assert_eq!(state.apply(set(&format!("u{index}"), 0, Some(User::default()))), CHANGED);
    }
    let full = changes_nothing(&mut state, set("one-more", 0, Some(User::default())));
    assert!(matches!(full, Err(Refusal::LimitReached { .. })), "{full:?}");
}

#[test]
fn users_travel_with_the_map_and_survive_snapshots() {
    let mut state = cluster();
    let mut follower = state.map().clone();
    state.apply(set("shop", 0, Some(with_token("a1")))).expect("a new user");
    let delta = state.delta_since(follower.version()).expect("one change ago");
    assert!(delta.users.is_some());
    assert_eq!(follower.apply(MapDelta::decode(&delta.encode()).expect("ours")), DeltaResult::Applied);
    assert_eq!(&follower, state.map());
    state.apply(tests::create("k", 1, 1)).expect("a keyspace");
    let delta = state.delta_since(follower.version()).expect("one change ago");
    assert!(delta.users.is_none(), "they have not changed");
    assert_eq!(follower.apply(MapDelta::decode(&delta.encode()).expect("ours")), DeltaResult::Applied);
    assert_eq!((&follower, Map::decode(&follower.encode()).as_ref()), (state.map(), Ok(state.map())));
    let restored = State::decode(&state.encode()).expect("sound");
    assert_eq!((restored.map(), restored.encode()), (state.map(), state.encode()));
}

#[test]
fn a_cluster_can_be_closed_from_the_beginning() {
    for is_closed in [false, true] {
        let (cluster_id, node, feature_level) = ("c".to_owned(), tests::process(1, "a"), Level::LATEST);
        let (replicas_default, requires_tls) = (0, false);
        let bootstrap =
            Command::Bootstrap { cluster_id, node, replicas_default, feature_level, is_closed, requires_tls };
        let mut state = State::new();
        state.apply(Command::decode(&bootstrap.encode()).expect("ours")).expect("the first command");
        assert_eq!((state.map().users().is_open(), state.map().version()), (!is_closed, 1));
        assert_eq!(State::decode(&state.encode()).expect("sound").map(), state.map());
        let mut follower = Map::default();
        assert_eq!(follower.apply(state.delta_since(0).expect("all changes")), DeltaResult::Applied);
        assert_eq!(&follower, state.map());
    }
}

#[test]
fn roles_and_stores_outlive_new_tokens_and_snapshots() {
    let mut state = cluster();
    let grant = Grant { prefix: "b".into(), end: Some("d".into()), ..Grant::new(Right::Read, "_etcd.t") };
    let role = |was, role| Command::SetRole(SetRole { name: "r".into(), was, role });
    let etcd = Some(EtcdUser { keyspace: "_etcd.t".into(), roles: vec!["r".into()] });
    let commands = [
        role(0, Some(Role { grants: vec![grant], ..Role::default() })),
        set("7up", 0, Some(User { etcd, ..User::default() })),
    ];
    assert!(changes_nothing(&mut state, commands[1].clone()).is_err(), "the role is missing");
    let bytes = [
        "049201180a01721a130a11080112075f657463642e741a0162220164",
        "0452150a033775701a0e220c0a075f657463642e74120172",
    ];
    for (command, bytes) in commands.into_iter().zip(bytes) {
        assert_eq!(hex(&command.encode()), bytes);
        assert_eq!(
            [state.apply(Command::decode(&command.encode()).unwrap()), state.apply(command)],
            [CHANGED, UNCHANGED]
        );
    }
    assert_eq!(state.apply(set("7up", state.map().version(), Some(with_token("a1")))), CHANGED);
    let mut state = State::decode(&state.encode()).unwrap();
    let user = |state: &State| state.map().users().account("7up").unwrap().user.clone();
    let reads =
        |state: &State| [b"a", b"b", b"c", b"d"].map(|key| user(state).may(Right::Read, "_etcd.t", &Keys::One(key)));
    assert_eq!((user(&state).etcd_store(), reads(&state)), ("_etcd.t", [false, true, true, false]));
    assert!(changes_nothing(&mut state, role(0, None)).is_err(), "it names another version");
    assert_eq!(state.apply(role(state.map().users().roles()["r"].version, None)), CHANGED);
    assert_eq!((user(&state).roles().len(), reads(&state)), (0, [false; 4]));
}

/// A cluster that has begun at the first level.
fn at_level(level: Level) -> State {
    let mut state = tests::cluster_at(Level::FIRST, 1);
    state.apply(Command::RaiseFeatureLevel(level)).expect("a higher level");
    state
}

fn of_store(store: &str, roles: &[&str]) -> User {
    let roles = roles.iter().map(|id| (*id).to_owned()).collect();
    User { etcd: Some(EtcdUser { keyspace: store.to_owned(), roles }), ..User::default() }
}

fn with_names(names: &[&str]) -> User {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    User { common_names: Some(CommonNames { names }), ..User::default() }
}

fn add_role(id: &str, store: &str, grants: Vec<Grant>) -> Command {
    let role = Some(Role { grants, keyspace: store.to_owned(), version: 0 });
    Command::SetRole(SetRole { name: id.to_owned(), was: 0, role })
}

fn granted_in(store: &str, name: &str, user: User) -> Command {
    Command::SetUser(SetUser { name: name.to_owned(), was: 0, user: Some(user), granted_in: store.to_owned() })
}

#[test]
fn stores_of_roles_common_names_and_revoked_names_keep_their_bytes() {
    let mut state = at_level(Level::LATEST);
    for (command, bytes) in [
        (add_role("r", "_etcd", Vec::new()), "0492010c0a01721a071a055f65746364"),
        (granted_in("_etcd", "u", User::default()), "04520c0a01751a0022055f65746364"),
        (set("v", 0, Some(with_names(&["c:n"]))), "04520c0a01761a0732050a03633a6e"),
    ] {
        assert_eq!(hex(&command.encode()), bytes);
        assert_eq!(state.apply(Command::decode(&command.encode()).unwrap()), CHANGED);
        assert_eq!(changes_nothing(&mut state, command), UNCHANGED);
    }
    assert_eq!(state.apply(set("u", state.map().version() - 1, None)), CHANGED);
    let users = state.map().users();
    let bytes = "040a0e0a01761209180532050a03633a6e10061a0e0a0172120910031a055f6574636422050a01751006";
    assert_eq!(hex(&users.encode()), bytes);
    assert_eq!(State::decode(&state.encode()).unwrap().map().users(), users);
    assert!(users.is_revoked("u") && users.account_of_certificate("c:n").is_some_and(|found| found.name == "v"));
}

#[test]
fn entries_of_the_fourth_release_keep_their_effect() {
    let mut state = at_level(Level::from_number(4));
    let many = vec![Grant::new(Right::Read, "_etcd"); limits::GRANTS_MAX + 1];
    let commands = [add_role("many", "", many), set("bound", 0, Some(of_store("_etcd.a", &["_etcd.b/root"])))];
    for command in commands.clone() {
        assert!(changes_nothing(&mut state, command).is_err());
    }
    assert_eq!(state.apply(add_role("_etcd.a/root", "", Vec::new())), CHANGED);
    assert_eq!(state.apply(set("odd", 0, Some(of_store("_etcd.a", &["_etcd.a/root"])))), CHANGED);
    assert_eq!(state.apply(set("gone", 0, Some(User::default()))), CHANGED);
    assert_eq!(state.apply(set("gone", state.map().version(), None)), CHANGED);
    assert!(!state.map().users().is_revoked("gone"));
    state.apply(Command::RaiseFeatureLevel(Level::LATEST)).unwrap();
    assert_eq!(commands.map(|command| state.apply(command)), [CHANGED, CHANGED]);
    let grants = |name| state.map().users().account(name).unwrap().user.role_grants.clone();
    assert_eq!([grants("odd"), grants("bound")], [vec![], vec![Grant::new(Right::Admin, "_etcd.b")]]);
}

#[test]
fn a_role_stays_within_its_store_and_a_name_has_one_owner() {
    let mut state = at_level(Level::LATEST);
    assert_eq!(state.apply(add_role("app", "_etcd.a", Vec::new())), CHANGED);
    assert_eq!(state.apply(set("kube", 0, Some(with_names(&["client"])))), CHANGED);
    for command in [
        add_role("other", "_etcd.a", vec![Grant::new(Right::Read, "_etcd.b")]),
        add_role("_etcd.a/app", "_etcd.a", Vec::new()),
        add_role("_etcd.b/other", "_etcd.a", Vec::new()),
        add_role("root", "_etcd.a", Vec::new()),
        granted_in("_etcd.b", "x", of_store("_etcd.b", &["app"])),
        set("x", 0, Some(with_names(&["client"]))),
        set("x", 0, Some(with_names(&["kube"]))),
        set("x", 0, Some(with_names(&[ANONYMOUS]))),
        set("x", 0, Some(with_names(&[""]))),
        set("client", 0, Some(User::default())),
    ] {
        let answer = changes_nothing(&mut state, command.clone());
        assert!(matches!(answer, Err(Refusal::FieldInvalid { .. })), "{command:?}: {answer:?}");
    }
    assert_eq!(state.apply(set("kube", state.map().version(), Some(with_names(&[])))), CHANGED);
    assert!(state.map().users().is_revoked("client"));
    assert_eq!(state.apply(set("client", 0, Some(User::default()))), CHANGED);
    assert!(!state.map().users().is_revoked("client"));
}

#[test]
fn the_oldest_revoked_names_make_room() {
    let mut state = at_level(Level::LATEST);
    for round in 0..=REVOKED_MAX / limits::COMMON_NAMES_MAX + 1 {
        let names = (0..limits::COMMON_NAMES_MAX).map(|index| format!("{round}:{index}")).collect();
        let user = User { common_names: Some(CommonNames { names }), ..User::default() };
        assert_eq!(state.apply(set("u", if round == 0 { 0 } else { state.map().version() }, Some(user))), CHANGED);
    }
    assert_eq!(
        ["0:0", "0:15", "1:0", "250:15"].map(|name| state.map().users().is_revoked(name)),
        [false, false, true, true]
    );
}

#[test]
fn removing_a_role_takes_no_other_role_from_its_users() {
    let mut state = at_level(Level::LATEST);
    assert_eq!(state.apply(add_role("_etcd.a/reader", "_etcd.a", Vec::new())), CHANGED);
    let was = state.map().version();
    assert_eq!(state.apply(set("anna", 0, Some(of_store("_etcd.a", &["_etcd.a/reader", "root"])))), CHANGED);

    assert_eq!(state.apply(Command::SetRole(SetRole { name: "_etcd.a/reader".into(), was, role: None })), CHANGED);
    assert_eq!(state.map().users().account("anna").unwrap().user.roles(), ["root"]);
}
