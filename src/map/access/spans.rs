//! Sums and differences of the key ranges of grants.

use meridian_base::key::Span;

/// The keys of some spans, as spans in ascending order that neither touch nor overlap. None of them is empty.
pub fn joined(spans: impl IntoIterator<Item = Span>) -> Vec<Span> {
    let mut sorted: Vec<Span> = spans.into_iter().filter(|span| !span.is_empty()).collect();
    sorted.sort_by(|a, b| a.start.cmp(&b.start));
    let mut joined: Vec<Span> = Vec::new();
    for span in sorted {
        match joined.last_mut() {
            Some(last) if last.end.as_ref().is_none_or(|end| span.start <= *end) => {
                last.end = last.end.take().zip(span.end).map(|(own, other)| own.max(other));
            }
            _ => joined.push(span),
        }
    }
    joined
}

/// The parts of `span` that lie outside of `covered`, which comes from [`joined`].
#[must_use]
pub fn uncovered(span: &Span, covered: &[Span]) -> Vec<Span> {
    let mut parts = Vec::new();
    let mut rest = span.clone();
    for part in covered {
        parts.push(rest.after(part, true));
        rest = rest.after(part, false);
    }
    parts.push(rest);
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn span() -> impl Strategy<Value = Span> {
        (0..8_u8, proptest::option::weighted(0.9, 0..8_u8))
            .prop_map(|(start, end)| Span::new(vec![start].into(), end.map(|end| vec![end].into())))
    }

    proptest! {
        #[test]
        fn each_key_is_either_covered_or_uncovered(spans in proptest::collection::vec(span(), 0..5), asked in span()) {
            let covered = joined(spans.clone());
            let rest = uncovered(&asked, &covered);
            for key in 0..9 {
                let has = |spans: &[Span]| spans.iter().any(|span| span.contains(&[key]));
                prop_assert_eq!(has(&covered), has(&spans));
                prop_assert_eq!(has(&rest), asked.contains(&[key]) && !has(&spans));
            }
            for pair in covered.windows(2) {
                prop_assert!(pair[0].end.as_ref().is_some_and(|end| *end < pair[1].start));
            }
        }
    }
}
