//! Divides a transaction among partitions, and decides its outcome from their votes. [`crate::step`] has the rules.
//!
//! These are the decisions of the coordinator and of its successors. The server only carries steps and votes.

use super::checks::{Checks, Failed};
use super::command::{Op, Write};
use super::item::{Item, RowRange};
use super::lock::TransactionId;
use super::reply::{self, Answer, Committed, Effect, ItemResult, Preview, Refusal, Vote};
use super::session::SessionLimits;
use super::step::{Anchor, Caller, Outline, Part, Phase, Prepare, PreparedPart, Step, Verdict};
use bytes::Bytes;
use meridian_base::key::{KeyspaceId, Layout, PartitionId, Span, Tokens, Version};
use meridian_base::key::{position, position_of_token, successor};
use meridian_base::plant::{Bug, planted};
use std::collections::BTreeMap;

/// The keyspace of a row or a range.
#[derive(Clone, Copy, Debug)]
pub struct Home {
    /// Its id.
    pub keyspace: KeyspaceId,
    /// Its layout.
    pub layout: Layout,
}

impl Home {
    fn of_key(self, key: &Bytes) -> Span {
        let start = position(self.layout, key);
        Span { end: Some(successor(&start)), start }
    }

    fn of_range(self, span: &Span, tokens: Option<Tokens>) -> Span {
        let Tokens { first, last } = tokens.unwrap_or(Tokens::ALL);
        match self.layout {
            Layout::Ordered => span.clone(),
            Layout::Hashed => Span::new(position_of_token(first), last.checked_add(1).map(position_of_token)),
        }
    }

    /// The positions of the rows of an item. An empty range has the position of its start.
    #[must_use]
    pub fn of_item(self, item: &Item) -> Span {
        let positions = item.range().map(|range| self.of_range(&range.span, range.tokens));
        positions.filter(|positions| !positions.is_empty()).unwrap_or_else(|| self.of_key(&item.key))
    }

    /// The rows of a range at some of its positions.
    fn piece(self, range: &RowRange, positions: &Span) -> RowRange {
        match self.layout {
            Layout::Ordered if range.span.is_empty() => range.clone(),
            Layout::Ordered => RowRange { span: positions.clone(), tokens: None },
            Layout::Hashed => RowRange { span: range.span.clone(), tokens: Tokens::of_span(positions) },
        }
    }
}

/// The keyspace of each row and range of a transaction, in their order.
#[derive(Clone, Debug, Default)]
pub struct Homes {
    /// Of [`Checks::rows`].
    pub rows: Vec<Home>,
    /// Of [`Checks::ranges`].
    pub ranges: Vec<Home>,
    /// Of the items.
    pub items: Vec<Home>,
}

/// The checks and items of one part.
#[derive(Debug, Default)]
struct Share {
    checks: Checks,
    items: Vec<Item>,
    /// The positions of the checks in the request.
    rows: Vec<u32>,
    ranges: Vec<u32>,
}

/// A transaction, divided by one version of the map.
#[derive(Debug)]
pub struct Plan {
    /// Its parts.
    pub outline: Outline,
    shares: Vec<Share>,
    /// The ranges that count as changed without a check: their partition was split since they were read.
    torn: Vec<u32>,
    map_version: u64,
}

/// What the coordinator does after the votes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Conclusion {
    /// The transaction is committed. The client gets this answer at once.
    Commit(Verdict, Answer),
    /// A check or a condition does not hold. The client gets this answer when the anchor has logged the verdict.
    Decline(Verdict, Answer),
    /// An earlier attempt has this answer.
    Replay(Answer),
    /// This attempt has failed, and another one may succeed.
    Abort {
        /// Whether part 0 may be prepared. Then the attempt is aborted only when the anchor has logged that.
        needs_verdict: bool,
    },
}

impl Plan {
    /// Divides a batch or a transaction with at least one item. `locate` returns the partition at a position, and
    /// all its positions. `None`: it does not know the partition of a key.
    #[must_use]
    pub fn new(
        write: &Write,
        homes: &Homes,
        map_version: u64,
        locate: impl Fn(KeyspaceId, &Bytes) -> Option<(PartitionId, Span)>,
    ) -> Option<Self> {
        let caller = write.session.map(|session| Caller { session, fingerprint: write.op.fingerprint() });
        let outline = Outline { caller, is_batch: matches!(write.op, Op::Batch(_)), parts: Vec::new() };
        let mut plan = Self { outline, shares: Vec::new(), torn: Vec::new(), map_version };
        let mut numbers = BTreeMap::new();
        let mut add = |plan: &mut Self, home: &Home, span: Span| {
            let (id, _) = locate(home.keyspace, &span.start).filter(|(_, owned)| owned.contains_span(&span))?;
            let next = numbers.len();
            let number = *numbers.entry(id).or_insert(next);
            plan.extend(number, home.keyspace, span);
            Some(number)
        };

        // Rows come first, so that the anchor has one if there is any.
        let items = || (0..).zip(write.op.items()).zip(&homes.items);
        for ((at, item), home) in items().filter(|((_, item), _)| item.range().is_none()) {
            let number = add(&mut plan, home, home.of_key(&item.key))?;
            plan.add_item(number, at, item.clone());
        }
        for ((at, item), home) in items() {
            let Some(range) = item.range() else { continue };
            let mut rest = home.of_item(item);
            while !rest.is_empty() {
                let positions = rest.intersect(&locate(home.keyspace, &rest.start)?.1);
                let number = add(&mut plan, home, positions.clone())?;
                plan.add_item(number, at, Item::delete_range(home.piece(range, &positions)));
                rest = rest.after(&positions, false);
            }
        }

        let Op::Transaction(transaction) = &write.op else { return Some(plan) };
        for ((at, row), home) in (0..).zip(&transaction.checks.rows).zip(&homes.rows) {
            let number = add(&mut plan, home, home.of_key(&row.key))?;
            plan.shares[number].checks.rows.push(row.clone());
            plan.shares[number].rows.push(at);
        }
        for ((at, range), home) in (0..).zip(&transaction.checks.ranges).zip(&homes.ranges) {
            if range.span.is_empty() {
                plan.torn.extend((range.rows > 0).then_some(at));
            } else if let Some(number) = add(&mut plan, home, home.of_range(&range.span, range.tokens)) {
                plan.shares[number].checks.ranges.push(range.clone());
                plan.shares[number].ranges.push(at);
            } else {
                plan.torn.push(at);
            }
        }
        Some(plan)
    }

    /// Gives a part an item, which has the position `at` in the request.
    fn add_item(&mut self, number: usize, at: u32, item: Item) {
        self.shares[number].items.push(item);
        self.outline.parts[number].items.push(at);
    }

    /// Adds positions to a part, which may be the next new one.
    fn extend(&mut self, number: usize, keyspace: KeyspaceId, span: Span) {
        let Some(Part { span: all, .. }) = self.outline.parts.get_mut(number) else {
            self.outline.parts.push(Part { keyspace, head: span.start.clone(), span, items: Vec::new() });
            return self.shares.push(Share::default());
        };
        all.start = all.start.clone().min(span.start);
        all.end = all.end.take().zip(span.end).map(|(one, other)| one.max(other));
    }

    /// Whether the transaction fails without a vote.
    #[must_use]
    pub const fn is_torn(&self) -> bool {
        !self.torn.is_empty()
    }

    /// The step that prepares a part.
    #[must_use]
    pub fn prepare(&self, id: TransactionId, part: usize, acknowledged_below: u64) -> Step {
        self.step(id, part, acknowledged_below, Vec::new())
    }

    /// The step that prepares part 0 and commits. `votes` is as for [`Self::conclude`]. `None` unless all other parts are prepared.
    #[must_use]
    pub fn commit(&self, id: TransactionId, acknowledged_below: u64, votes: &[Option<Vote>]) -> Option<Step> {
        let prepared = |vote: &Option<Vote>| match vote {
            Some(Vote::Prepared { at, previews }) => Some(PreparedPart { at: *at, previews: previews.clone() }),
            _ => None,
        };
        let others = votes[1..].iter().map(prepared).collect::<Option<Vec<_>>>()?;
        (!others.is_empty() && !self.is_torn()).then(|| self.step(id, 0, acknowledged_below, others))
    }

    fn step(&self, id: TransactionId, part: usize, acknowledged_below: u64, others: Vec<PreparedPart>) -> Step {
        let (first, Share { checks, items, .. }) = (&self.outline.parts[0], &self.shares[part]);
        let prepare = Prepare {
            part: part as u32,
            acknowledged_below,
            anchor: Anchor { keyspace: first.keyspace, position: first.head.clone(), map_version: self.map_version },
            checks: checks.clone(),
            items: items.clone(),
            outline: (part == 0).then(|| self.outline.clone()),
            others,
        };
        Step { id, position: self.outline.parts[part].head.clone(), phase: Phase::Prepare(prepare) }
    }

    /// Decides as the coordinator. `votes` has one for each part; `None` for a part that has not answered. Part 0 must
    /// have been proposed once only: `Over` for a repetition could mean that the transaction is committed and forgotten.
    #[must_use]
    pub fn conclude(&self, votes: &[Option<Vote>]) -> Conclusion {
        if let Some(Vote::Answered(answer)) = &votes[0] {
            return Conclusion::Replay(answer.clone());
        }
        if let Some((version, answer)) = self.outline.committed(votes).filter(|_| !self.is_torn()) {
            return Conclusion::Commit(self.outline.verdict(Some(version), &answer), answer);
        }
        if let Some(answer) = self.declined(votes) {
            return Conclusion::Decline(self.outline.verdict(None, &answer), answer);
        }
        let may_be_prepared = matches!(votes[0], None | Some(Vote::Prepared { .. } | Vote::Committed(_)));
        Conclusion::Abort { needs_verdict: may_be_prepared && !planted(Bug::ToldBeforeLogged) }
    }

    /// The answer of a transaction that cannot be applied, if the votes suffice to give it.
    fn declined(&self, votes: &[Option<Vote>]) -> Option<Answer> {
        let (mut all, mut first_refusal) = (Failed { ranges: self.torn.clone(), ..Failed::default() }, None);
        for ((vote, share), part) in votes.iter().zip(&self.shares).zip(&self.outline.parts) {
            let Some(Vote::Unmet { failed, refusal, .. }) = vote else { continue };
            let in_request = |positions: &[u32], of_part: &[u32]| -> Vec<u32> {
                of_part.iter().filter_map(|at| positions.get(*at as usize).copied()).collect()
            };
            all.rows.extend(in_request(&share.rows, &failed.rows));
            all.ranges.extend(in_request(&share.ranges, &failed.ranges));
            all.items.extend(in_request(&part.items, &failed.items));
            first_refusal = first_refusal.or_else(|| refusal.clone());
        }
        [&mut all.rows, &mut all.ranges, &mut all.items].into_iter().for_each(|positions| positions.sort_unstable());
        if !all.is_empty() && !self.outline.is_batch {
            return Some(Ok(Effect::Transaction(Box::new(Err(all)))));
        }
        // A batch tells what each item has found. And a refusal counts only if all conditions hold.
        let items = self.outline.results(votes, |preview| ItemResult { number: None, ..preview.found.clone() })?;
        if all.is_empty() { first_refusal.map(Err) } else { Some(Ok(Effect::Batch { applied: false, items })) }
    }
}

impl Outline {
    /// Decides as a successor of the coordinator. `votes` has the answers to `Cancel`; `None` for a part that has not
    /// answered. Returns `None` if the outcome depends on such a part.
    #[must_use]
    pub fn succeed(&self, votes: &[Option<Vote>]) -> Option<Verdict> {
        if let Some((version, answer)) = self.committed(votes) {
            return Some(self.verdict(Some(version), &answer));
        }
        // If the anchor has committed meanwhile, the verdict changes nothing, and its answer says so.
        let is_refused = votes.iter().flatten().any(|vote| !matches!(vote, Vote::Prepared { .. }));
        (is_refused || votes.iter().all(Option::is_some)).then(Verdict::default)
    }

    /// The version and the answer of the transaction, if all parts are prepared.
    fn committed(&self, votes: &[Option<Vote>]) -> Option<(Version, Answer)> {
        if votes.contains(&None) && planted(Bug::CommitBeforeAllPrepared) {
            return self.committed(&self.with_silence_as_yes(votes));
        }
        let at = |vote: &Option<Vote>| if let Some(Vote::Prepared { at, .. }) = vote { Some(*at) } else { None };
        let version = votes.iter().try_fold(0, |latest, vote| Some(at(vote)?.max(latest)))?;
        let items = self.results(votes, |Preview { found, keeps_version }| ItemResult {
            applied: true,
            version: if *keeps_version { found.version } else { version },
            ..found.clone()
        })?;
        let effect = match self.is_batch {
            true => Effect::Batch { applied: true, items },
            false => Effect::Transaction(Box::new(Ok(Committed { version, items }))),
        };
        Some((version, Ok(effect)))
    }

    /// Invents the missing votes: a planted bug.
    fn with_silence_as_yes(&self, votes: &[Option<Vote>]) -> Vec<Option<Vote>> {
        let found = ItemResult { applied: false, version: 0, existed: true, previous: None, number: None };
        let yes = |items| Vote::Prepared {
            at: 1,
            previews: vec![Preview { found: found.clone(), keeps_version: false }; items],
        };
        votes.iter().zip(&self.parts).map(|(vote, part)| vote.clone().or_else(|| Some(yes(part.items.len())))).collect()
    }

    /// A result for each item, in the order of the request. `None` if a part has not told what its items have found.
    fn results(&self, votes: &[Option<Vote>], result: impl Fn(&Preview) -> ItemResult) -> Option<Vec<ItemResult>> {
        let mut results = BTreeMap::new();
        for (vote, part) in votes.iter().zip(&self.parts) {
            match vote {
                Some(Vote::Prepared { previews, .. } | Vote::Unmet { previews, .. })
                    if previews.len() == part.items.len() =>
                {
                    for (at, piece) in part.items.iter().zip(previews.iter().map(&result)) {
                        // Only a range has pieces in several parts. Their rows add up.
                        let add = |all: &mut ItemResult| {
                            all.existed |= piece.existed;
                            all.number = all.number.zip(piece.number).map(|(sum, rows)| sum.saturating_add(rows));
                        };
                        results.entry(*at).and_modify(add).or_insert_with(|| piece.clone());
                    }
                }
                _ => return None,
            }
        }
        Some(results.into_values().collect())
    }

    fn verdict(&self, commit: Option<Version>, answer: &Answer) -> Verdict {
        // The session table would not remember so large an answer either.
        let is_too_large = reply::heap_bytes(answer) > SessionLimits::default().session_bytes_max;
        let answer = || if is_too_large { Err(Refusal::SessionExpired { horizon: 0 }) } else { answer.clone() };
        Verdict { commit, answer: self.caller.map(|caller| (caller, answer())) }
    }
}
