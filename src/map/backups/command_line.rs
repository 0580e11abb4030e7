//! The command that restores a part of a keyspace, as text that can be pasted into a shell.

use super::Part;
use meridian_base::key::{KeyKind, Tokens, hex, integer_of_key};

/// What `meridian backup restore` needs besides the range.
#[derive(Clone, Copy, Debug)]
pub struct RestoreLine<'a> {
    /// The folder or bucket.
    pub target: &'a str,
    /// The options that choose the moment.
    pub moment: &'a str,
    /// The name of the keyspace in the backup.
    pub saved: &'a str,
    /// Its name in the cluster.
    pub name: &'a str,
    /// The kind of its keys.
    pub kind: KeyKind,
}

impl RestoreLine<'_> {
    /// The command that writes the missing rows of this part.
    #[must_use]
    pub fn of(&self, part: &Part) -> String {
        let Self { target, moment, saved, name, kind } = *self;
        let rename = if saved == name { String::new() } else { format!(" --as {}", shell_word(name)) };
        let rows = format!("--keyspace {}{rename}{}", shell_word(saved), range_options(part, kind));
        format!("meridian backup restore {} {moment} --missing {rows}", shell_word(target))
    }
}

/// The options that choose a backup, with the changes up to a version unless that is 0.
#[must_use]
pub fn moment_options(backup: &str, version: u64) -> String {
    let at = if version == 0 { String::new() } else { format!(" --at {version}") };
    format!("--id {}{at}", shell_word(backup))
}

/// The options that choose exactly these rows, each after a space.
#[must_use]
pub fn range_options(part: &Part, kind: KeyKind) -> String {
    if part.is_all() {
        return String::new();
    }
    if let Some(Tokens { first, last }) = Tokens::of_span(&part.span()).filter(|_| part.is_of_hashes) {
        return format!(" --hashes {first:016x}-{last:016x}");
    }
    let option = |name: &str, bound: &[u8]| match integer_of_key(bound).filter(|_| kind != KeyKind::Bytes) {
        _ if bound.is_empty() => String::new(),
        Some(number) => format!(" --{name} {number}"),
        None => format!(" --{name} 0x{}", hex(bound)),
    };
    let form = if kind == KeyKind::Bytes { " --hex" } else { "" };
    format!("{form}{}{}", option("from", &part.start), option("to", &part.end))
}

/// A text as one word for a shell.
#[must_use]
pub fn shell_word(text: &str) -> String {
    let is_plain =
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:,".contains(&byte));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::integer_key;

    #[test]
    fn each_kind_of_range_has_its_options_and_a_target_stays_one_word() {
        let part = Part { start: integer_key(8), end: integer_key(256), is_of_hashes: false };
        let kind = KeyKind::Integer { max: 999 };
        let line = RestoreLine { target: "/a b'$c", moment: "--id 1", saved: "old", name: "new", kind };
        let expected =
            r"meridian backup restore '/a b'\''$c' --id 1 --missing --keyspace old --as new --from 8 --to 256";
        assert_eq!(line.of(&part), expected);
        let hashes = Part { is_of_hashes: true, ..part };
        assert_eq!(range_options(&hashes, kind), " --hashes 0000000000000008-00000000000000ff");
        assert_eq!(range_options(&Part { end: "m".into(), ..Part::default() }, KeyKind::Bytes), " --hex --to 0x6d");
    }
}
