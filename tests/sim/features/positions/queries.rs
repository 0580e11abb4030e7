//! The keys and the random queries of this feature.

use meridian_proof::query::{Keys, Query, QueryKind};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};

/// The beginnings of all keys. A new ordered keyspace is split between `7f` and `80`, and later splits fall into folders.
pub(super) const FOLDERS: [&str; 9] = ["20/", "20/a/", "20/b/", "7f", "7f/a/", "80/a/", "80/a/b/", "80//", "c0/b/"];
const PREFIXES: [&str; 8] = ["", "", "", "", "20/", "7", "80/", "80/a"];
const DELIMITERS: [&str; 4] = ["/", "/", "a/", "1"];

/// A random query. Its offset lies within the known keys, or just behind them.
pub(super) fn draw_query(rng: &mut StdRng, known: &Keys) -> Query {
    let mut bounds = [(); 2].map(|()| format!("{}{}", FOLDERS.choose(rng).unwrap(), rng.random_range(0..10)));
    bounds.sort();
    let [from, to] = bounds.map(|key| rng.random_bool(0.3).then_some(key));
    let mut query = Query {
        kind: QueryKind::Count,
        prefix: (*PREFIXES.choose(rng).unwrap()).to_owned(),
        from,
        to,
        reverse: rng.random(),
        keys_only: rng.random(),
        limit: rng.random_bool(0.7).then(|| rng.random_range(1..8)),
    };

    query.kind = match rng.random_range(0..5) {
        0 => QueryKind::Count,
        1 | 2 => QueryKind::Offset(rng.random_range(0..query.select(known).len() + 2)),
        _ => QueryKind::Groups((*DELIMITERS.choose(rng).unwrap()).to_owned()),
    };
    query
}
