//! Which keys a partition owns, and which part of a request lies in it.

use super::item::{Item, RowRange};
use bytes::Bytes;
use meridian_base::error::{Error, ErrorKind};
use meridian_base::key::{Layout, Span, Tokens, printable, token};

/// The epoch of a partition that has never been split or merged.
const EPOCH_FIRST: u64 = 1;

/// The partition does not own a key or range that it was asked for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NotOwned {
    /// The key or bound that belongs to another partition; `None` for the open upper end, or for an interval of tokens.
    pub key: Option<Bytes>,
    /// Positions that the partition owns.
    pub owned: Span,
    /// Whether it is sealed for a merge. It then refuses its own keys as well.
    pub is_sealed: bool,
}

impl From<NotOwned> for Error {
    fn from(refusal: NotOwned) -> Self {
        let requested = refusal.key.map_or_else(|| "part of the requested range".to_owned(), |key| printable(&key));
        let start = printable(&refusal.owned.start);
        let end = refusal.owned.end.map_or_else(|| "the end".to_owned(), |end| printable(&end));
        let sealed = if refusal.is_sealed { " and serves none of them while it is merged" } else { "" };
        let message =
            format!("{requested} is not served by this partition, which has positions {start} to {end}{sealed}");
        Self::new(ErrorKind::WrongPartition, message)
    }
}

/// The positions that a partition owns.
#[derive(Clone, Debug)]
pub(super) struct Bounds {
    layout: Layout,
    span: Span,
    /// Hashed layout: `span` as tokens; `None` when it is empty.
    tokens: Option<Tokens>,
    /// Goes up with every change of the span.
    epoch: u64,
    /// Set while the partition is sealed, that is, owns nothing although it has a span: the version of the map that
    /// asked for the seal.
    sealed: Option<u64>,
}

/// The part of a requested interval that lies in a partition.
#[derive(Debug)]
pub(super) struct Part {
    /// Keys.
    pub(super) span: Span,
    /// Hashed layout: tokens.
    pub(super) tokens: Option<Tokens>,
    /// Hashed layout: only rows with these tokens belong to the part; `None` if all rows of the partition in `span` do.
    pub(super) filter: Option<Tokens>,
}

impl Part {
    /// Whether the row of a key in `span` belongs to the part.
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.filter.is_none_or(|tokens| tokens.contains(token(key)))
    }
}

impl Bounds {
    /// The bounds that a partition is created with.
    pub(super) fn new(layout: Layout, span: Span) -> Self {
        Self::at(layout, span, EPOCH_FIRST, None)
    }

    pub(super) fn at(layout: Layout, span: Span, epoch: u64, sealed: Option<u64>) -> Self {
        let tokens = match layout {
            Layout::Ordered => None,
            Layout::Hashed => Tokens::of_span(&span),
        };
        Self { layout, span, tokens, epoch, sealed }
    }

    /// Changes the span, which raises the epoch and ends a seal.
    pub(super) fn change_span(&mut self, span: Span) {
        *self = Self::at(self.layout, span, self.epoch + 1, None);
    }

    /// Seals the partition for this version of the map, or unseals it.
    pub(super) fn set_sealed(&mut self, sealed: Option<u64>) {
        self.sealed = sealed;
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn sealed(&self) -> Option<u64> {
        self.sealed
    }

    pub(super) fn layout(&self) -> Layout {
        self.layout
    }

    pub(super) fn span(&self) -> &Span {
        &self.span
    }

    /// Whether the row of this key is stored here, whether the partition is sealed or not.
    pub(super) fn holds(&self, key: &[u8]) -> bool {
        match self.layout {
            Layout::Ordered => self.span.contains(key),
            Layout::Hashed => self.tokens.is_some_and(|tokens| tokens.contains(token(key))),
        }
    }

    fn owns(&self, key: &[u8]) -> bool {
        self.sealed.is_none() && self.holds(key)
    }

    pub(super) fn check(&self, key: &Bytes) -> Result<(), NotOwned> {
        if self.owns(key) { Ok(()) } else { Err(self.not_owned(Some(key))) }
    }

    /// Checks that the partition owns all keys of a span that have these tokens.
    pub(super) fn check_range(&self, span: &Span, tokens: Option<Tokens>) -> Result<(), NotOwned> {
        let part = self.part(span, tokens, false)?;
        let is_whole = part.span == *span && part.tokens.is_none_or(|owned| owned == tokens.unwrap_or(Tokens::ALL));
        if is_whole { Ok(()) } else { Err(self.not_owned(span.end.as_ref())) }
    }

    /// Checks that the partition owns all rows of an item.
    pub(super) fn check_item(&self, item: &Item) -> Result<(), NotOwned> {
        match item.range() {
            None => self.check(&item.key),
            // Only this partition can have the answer to an earlier attempt.
            Some(range) if range.span.is_empty() && self.layout == Layout::Ordered => self.check(&item.key),
            Some(range) => self.check_range(&range.span, range.tokens),
        }
    }

    /// The rows of a range that are stored here, whether the partition is sealed or not.
    pub(super) fn own_part(&self, range: &RowRange) -> Option<RowRange> {
        let own = match self.layout {
            Layout::Ordered => RowRange { span: range.span.intersect(&self.span), tokens: None },
            Layout::Hashed => {
                let tokens = range.tokens.unwrap_or(Tokens::ALL).intersect(&self.tokens?)?;
                RowRange { span: range.span.clone(), tokens: Some(tokens) }
            }
        };
        (!own.span.is_empty()).then_some(own)
    }

    /// Checks that the partition owns a position.
    pub(super) fn check_position(&self, position: &Bytes) -> Result<(), NotOwned> {
        if self.sealed.is_none() && self.span.contains(position) { Ok(()) } else { Err(self.not_owned(None)) }
    }

    /// Checks that the partition is not sealed.
    pub(super) fn check_serving(&self) -> Result<(), NotOwned> {
        if self.sealed.is_none() { Ok(()) } else { Err(self.not_owned(None)) }
    }

    /// The part of a requested interval that this partition owns.
    ///
    /// Ordered layout: the part begins at the leading edge of `span`, which is its start, or its end if `reverse`. The
    /// partition must own that edge. Hashed layout: the part has all keys of `span`, but only those of the requested
    /// tokens that the partition owns. It must own at least one.
    pub(super) fn part(&self, span: &Span, tokens: Option<Tokens>, reverse: bool) -> Result<Part, NotOwned> {
        if self.sealed.is_some() {
            return Err(self.not_owned(Some(&span.start)));
        }
        match self.layout {
            Layout::Ordered if span.is_empty() => Ok(Part { span: span.clone(), tokens: None, filter: None }),
            Layout::Ordered => {
                let leading = if reverse { span.end.as_ref() } else { Some(&span.start) };
                if !self.owns_edge(leading, reverse) {
                    return Err(self.not_owned(leading));
                }
                Ok(Part { span: span.intersect(&self.span), tokens: None, filter: None })
            }
            Layout::Hashed => {
                let owned = self.tokens.ok_or_else(|| self.not_owned(None))?;
                let both = tokens.unwrap_or(Tokens::ALL).intersect(&owned).ok_or_else(|| self.not_owned(None))?;
                Ok(Part { span: span.clone(), tokens: Some(both), filter: (both != owned).then_some(both) })
            }
        }
    }

    /// Whether the partition owns the keys right after an edge, or right before it if `reverse`.
    fn owns_edge(&self, edge: Option<&Bytes>, reverse: bool) -> bool {
        match edge {
            Some(end) if reverse => *end > self.span.start && self.span.end.as_ref().is_none_or(|last| end <= last),
            Some(start) => self.span.contains(start),
            None => self.span.end.is_none(),
        }
    }

    pub(super) fn not_owned(&self, key: Option<&Bytes>) -> NotOwned {
        NotOwned { key: key.cloned(), owned: self.span.clone(), is_sealed: self.sealed.is_some() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sealed_partition_speaks_of_a_merge() {
        let mut bounds = Bounds::new(Layout::Ordered, Span::new(Bytes::new(), Some("m".into())));
        let refusal = |bounds: &Bounds| Error::from(bounds.check(&"x".into()).unwrap_err()).message;
        assert_eq!(refusal(&bounds), r#""x" is not served by this partition, which has positions "" to "m""#);

        bounds.set_sealed(Some(7));
        assert!(refusal(&bounds).ends_with("while it is merged"));
    }
}
