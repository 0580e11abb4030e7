//! Numbers with their nouns, for messages to people.

use std::fmt::Display;

/// `1 row`, `2 rows`. The plural of the noun must end in a plain "s".
#[must_use]
pub fn counted(number: impl Display, noun: &str) -> String {
    let number = number.to_string();
    let ending = if number == "1" { "" } else { "s" };
    format!("{number} {noun}{ending}")
}

/// `is` or `are`, or another pair of words for one or more.
#[must_use]
pub const fn verb<'a>(number: usize, one: &'a str, more: &'a str) -> &'a str {
    if number == 1 { one } else { more }
}

#[cfg(test)]
mod tests {
    use super::counted;

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 2, 11].map(|number| counted(number, "row")), ["0 rows", "1 row", "2 rows", "11 rows"]);
        assert_eq!(counted("1,001", "more key"), "1,001 more keys");
    }
}
