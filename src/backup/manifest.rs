//! The description of a backup, as JSON. Later releases may add fields.
//!
//! The summary is always readable, so that backups can be listed and removed without the key. The content has keys of rows
//! and users, so it is encrypted like the rows. Versions are texts, because many readers of JSON round large numbers.

mod lineage;
mod missing;

pub(crate) use lineage::{Lineage, Ranges, generation};
pub use missing::Missing;
pub(crate) use missing::partial_id;

use super::{BackupError, Key, Moment, SavedQuota, changes::LaterChanges, key::sha256};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use meridian_base::key::{KeyKind, Version};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const FORMAT: u64 = 1;
/// The format of a partial backup. It has its own number, so that no reader takes it for a whole one.
const FORMAT_PARTIAL: u64 = 2;

/// A backup.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Manifest {
    /// What can be read without the key.
    pub summary: Summary,
    pub(crate) content: Content,
    /// The moment to which followed changes lead, if it was opened with some. It is not stored.
    pub followed: Option<Moment>,
}

/// What a list says of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// The name of its folder: when it was begun. Later backups have higher ids.
    pub id: String,
    /// The id of the full backup that it builds on, or its own.
    pub full: String,
    /// The id of the cluster.
    pub cluster: String,
    /// The keyspaces that were asked for. Empty: all.
    pub chosen: Vec<String>,
    /// The moment that it shows, in milliseconds since 1970.
    pub time_ms: u64,
    /// It has exactly the writes with versions up to this.
    #[serde(with = "as_text")]
    pub version: Version,
    /// The rows in its own files. In an incremental backup, these are the changed ones.
    pub rows: u64,
    /// The bytes of its own files.
    pub bytes: u64,
    /// The id of its key, if it is encrypted.
    pub key: Option<String>,
    /// Whether it lacks rows that it should have. [`Manifest::missing`] names them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
}

impl Summary {
    /// The moment that it shows.
    #[must_use]
    pub const fn moment(&self) -> Moment {
        Moment { time_ms: self.time_ms, version: self.version }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) keyspaces: Vec<SavedKeyspace>,
    /// A `ListUsersReply` of the API, if users were asked for.
    pub(crate) users: Option<Binary>,
    /// Those of its keyspaces, and of its users.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) quotas: Vec<SavedQuota>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) missing: Vec<Missing>,
    /// The partitions of each keyspace, by which the next backup learns of recoveries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) lineages: Vec<Lineage>,
    /// The revision of each store of etcd's API, or 0 if no replica told it. Releases up to 0.6 write none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) etcd_revisions: BTreeMap<String, u64>,
}

/// A keyspace in a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SavedKeyspace {
    /// Its name and settings.
    pub shape: Shape,
    /// The oldest first. The files of some can lie in earlier backups.
    pub(crate) layers: Vec<Layer>,
    /// What to apply to the layers, if it was opened at a later moment.
    #[serde(skip)]
    pub(crate) changes: Option<LaterChanges>,
}

/// What is needed to create a keyspace again.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Shape {
    /// Its name.
    pub name: String,
    /// A keyspace that is dropped and created again gets another id.
    pub(crate) id: u64,
    /// The end of its keys, if they are integers.
    pub(crate) integers_below: Option<u64>,
    pub(crate) is_hashed: bool,
    pub(crate) replicas: u32,
    pub(crate) history_ms: u64,
    /// The zones of its leaders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) leaders_in: Vec<String>,
    /// Where its second and all further partitions begin.
    pub(crate) split_at: Vec<Binary>,
}

impl Shape {
    /// A keyspace of this name, with the default settings.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// The kind of its keys.
    #[must_use]
    pub fn key_kind(&self) -> KeyKind {
        self.integers_below.map_or(KeyKind::Bytes, |max| KeyKind::Integer { max })
    }
}

/// All rows of a keyspace, or a difference.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Layer {
    /// The time of the layer below; 0 if there is none.
    #[serde(with = "as_text")]
    pub(crate) since: Version,
    /// Each of its pages has this time. Below the top layer, some can have a later one.
    #[serde(with = "as_text")]
    pub(crate) at: Version,
    /// In the order of their keys. Each begins where the one before ends.
    pub(crate) files: Vec<DataFile>,
    /// While it is being copied: the token of the next page.
    pub(crate) next: Option<Binary>,
}

/// A file of rows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct DataFile {
    /// The id of the backup in whose folder it lies.
    pub(crate) backup: String,
    pub(crate) sha256: String,
    pub(crate) bytes: u64,
    pub(crate) rows: u64,
    /// The first key behind it. `None` for the last file.
    pub(crate) end: Option<Binary>,
}

impl DataFile {
    /// The checksum is its name. So two commands that continue the same backup never replace each other's rows.
    pub(crate) fn path(&self) -> String {
        format!("{}/{}.rows", self.backup, self.sha256)
    }
}

impl SavedKeyspace {
    /// About how many rows it has: those of its lowest layer.
    #[must_use]
    pub fn rows_estimate(&self) -> u64 {
        self.layers.iter().take(1).flat_map(|layer| &layer.files).map(|file| file.rows).sum()
    }
}

impl Manifest {
    /// The moment whose rows are read from it.
    #[must_use]
    pub fn moment(&self) -> Moment {
        self.followed.unwrap_or_else(|| self.summary.moment())
    }

    /// Its keyspaces.
    #[must_use]
    pub fn keyspaces(&self) -> &[SavedKeyspace] {
        &self.content.keyspaces
    }

    /// The rows that it should have and does not. Later changes lack them, too.
    #[must_use]
    pub fn missing(&self) -> &[Missing] {
        &self.content.missing
    }

    /// The keyspace with this name.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Option<&SavedKeyspace> {
        self.keyspaces().iter().find(|saved| saved.shape.name == name)
    }

    /// Says that it has no keyspace with this name.
    pub(crate) fn lacks(&self, name: &str) -> String {
        let names: Vec<&str> = self.keyspaces().iter().map(|saved| &*saved.shape.name).collect();
        format!("the backup has no keyspace {name:?}, only {}", names.join(", "))
    }

    /// The quotas of its keyspaces and users.
    #[must_use]
    pub fn quotas(&self) -> &[SavedQuota] {
        &self.content.quotas
    }

    /// Stores those of these quotas that belong to its keyspaces and users.
    pub(crate) fn set_quotas(&mut self, mut quotas: Vec<SavedQuota>) {
        quotas.retain(|quota| if quota.is_user { self.has_users() } else { self.keyspace(&quota.name).is_some() });
        self.content.quotas = quotas;
    }

    /// The keyspaces that were asked for by name, and did not exist any more.
    pub fn dropped(&self) -> impl Iterator<Item = &String> {
        let is_saved = |name: &String| self.keyspaces().iter().any(|saved| saved.shape.name == *name);
        let is_missing = |name: &String| self.missing().iter().any(|missing| missing.keyspace == *name);
        self.summary.chosen.iter().filter(move |name| !is_saved(name) && !is_missing(name))
    }

    /// The partitions that a keyspace had when its layers were copied.
    pub(crate) fn lineage_of(&self, keyspace: u64) -> Lineage {
        let found = self.content.lineages.iter().find(|lineage| lineage.keyspace == keyspace);
        found.cloned().unwrap_or_else(|| Lineage::unknown(keyspace))
    }

    /// Whether it has the users of the cluster.
    #[must_use]
    pub const fn has_users(&self) -> bool {
        self.content.users.is_some()
    }

    /// All files that it needs.
    pub(crate) fn files(&self) -> impl Iterator<Item = &DataFile> {
        self.keyspaces().iter().flat_map(|keyspace| &keyspace.layers).flat_map(|layer| &layer.files)
    }

    pub(crate) fn encode(&self, key: Option<&Key>) -> Bytes {
        let (summary, mut content) = (json!(self.summary), json!(self.content));
        if let Some(key) = key {
            content = json!(Binary(key.seal(content.to_string().into(), summary.to_string().as_bytes()).into()));
        }
        let sha256 = checksum(&summary, &content);
        let format = if self.summary.is_partial { FORMAT_PARTIAL } else { FORMAT };
        format!("{:#}\n", json!({ "format": format, "summary": summary, "content": content, "sha256": sha256 })).into()
    }

    /// Reads the file at `path`, which has these bytes.
    pub(crate) fn decode(path: &str, bytes: &[u8], key: Option<&Key>) -> Result<Self, BackupError> {
        let (summary, file) = decode_summary(path, bytes)?;
        let usage = |why: &str| Err(BackupError::Usage(format!("the backup {} {why}", summary.id)));
        let content = match (&summary.key, key) {
            (None, None) => Content::deserialize(&file["content"]),
            (Some(_), None) => return usage("is encrypted: add --key FILE"),
            // With a key, only what was written with it is trusted.
            (None, Some(_)) => return usage("is not encrypted: leave out --key"),
            (Some(id), Some(key)) if *id != key.id => return usage("was encrypted with another key"),
            (Some(_), Some(key)) => {
                let sealed = Binary::deserialize(&file["content"]).ok();
                let opened =
                    sealed.and_then(|sealed| key.open(sealed.0.into(), file["summary"].to_string().as_bytes()));
                serde_json::from_slice(&opened.ok_or_else(|| BackupError::damaged(path, "it cannot be decrypted"))?)
            }
        };
        Ok(Self { summary, content: content.map_err(|error| BackupError::damaged(path, error))?, followed: None })
    }
}

/// Checks a manifest, and returns its summary and all its JSON.
pub(crate) fn decode_summary(path: &str, bytes: &[u8]) -> Result<(Summary, Value), BackupError> {
    let damaged = |error| BackupError::damaged(path, error);
    let file: Value = serde_json::from_slice(bytes).map_err(damaged)?;
    if file["format"].as_u64().is_some_and(|format| format > FORMAT_PARTIAL) {
        return Err(BackupError::Usage(format!("{path} was written by a newer release: use that release")));
    }
    let format = if file["summary"]["is_partial"] == true { FORMAT_PARTIAL } else { FORMAT };
    if file["format"] != format || file["sha256"] != checksum(&file["summary"], &file["content"]) {
        return Err(BackupError::damaged(path, "its checksum is wrong"));
    }
    Ok((Summary::deserialize(&file["summary"]).map_err(damaged)?, file))
}

fn checksum(summary: &Value, content: &Value) -> String {
    sha256(format!("{summary}{content}").as_bytes())
}

/// Bytes, as base64.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Binary(pub(crate) Bytes);

impl Serialize for Binary {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Binary {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map(|bytes| Self(bytes.into())).map_err(D::Error::custom)
    }
}

mod as_text {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(super) fn serialize<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(number)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_changed_byte_gives_another_manifest() {
        for key in [None, Some(Key::parse(&[b'a'; 64]).unwrap())] {
            let key = key.as_ref();
            let summary = Summary { version: u64::MAX, key: key.map(|key| key.id.clone()), ..Summary::default() };
            let keyspaces = vec![SavedKeyspace { shape: Shape::named("secrets"), layers: Vec::new(), changes: None }];
            let manifest = Manifest { summary, content: Content { keyspaces, ..Content::default() }, followed: None };
            let bytes = manifest.encode(key);
            assert_eq!(Manifest::decode("m", &bytes, key).unwrap(), manifest);
            assert_eq!(String::from_utf8_lossy(&bytes).contains("secrets"), key.is_none());
            for at in 0..bytes.len() {
                let mut changed = bytes.to_vec();
                changed[at] ^= 1;
                assert!(Manifest::decode("m", &changed, key).is_err(), "byte {at}");
            }
        }
    }
}
