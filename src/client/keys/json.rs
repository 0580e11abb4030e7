//! Values as JSON, with the feature `json`.
//!
//! It is a feature because `serde_json` changes programs that merely link it: integers become comparable with its `Value`, so
//! `assert_eq!(bytes, [])` does not compile any more.

use crate::{Error, KeyType, Row};
use bytes::Bytes;
use meridian_base::error::{self, Outcome};
use serde::{Deserialize, Serialize};

/// Encodes a value as JSON, for any write. [`Row::json`] decodes it. Needs the feature `json`.
///
/// ```no_run
/// # async fn example(users: meridian::client::Keyspace) -> Result<(), meridian::client::Error> {
/// use meridian::client::to_json;
///
/// users.put("anna/roles", to_json(&["buyer", "seller"])?).await?;
/// if let Some(row) = users.get("anna/roles").await? {
///     let roles: Vec<String> = row.json()?;
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// `INVALID_FIELD` if JSON cannot hold the value, such as a map whose keys are lists.
pub fn to_json<T: Serialize + ?Sized>(value: &T) -> Result<Bytes, Error> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|cause| {
        let error = error::Error::field("value", format!("the value cannot be written as JSON: {cause}"));
        error.outcome(Outcome::NotApplied).into()
    })
}

impl<K: KeyType> Row<K> {
    /// Decodes the value as JSON. See [`to_json`]. Needs the feature `json`.
    ///
    /// # Errors
    /// `INVALID_FIELD`, with the key in its message, if the value is no JSON or does not fit the type.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, Error> {
        serde_json::from_slice(&self.value).map_err(|cause| {
            let fault = if cause.is_data() { "is JSON of another type" } else { "is no JSON" };
            error::Error::field("value", format!("the value of the row {:?} {fault}: {cause}", self.key)).into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RawKeys;
    use std::collections::BTreeMap;

    #[test]
    fn a_value_comes_back_and_an_error_names_the_key() {
        let row = |value| Row::<RawKeys> { key: "anna".into(), value, version: 1 };
        let list = row(to_json(&[1, 2]).unwrap());
        assert_eq!(list.json::<Vec<u8>>(), Ok(vec![1, 2]));
        assert!(list.json::<String>().unwrap_err().message().contains("\"anna\" is JSON of another type"));
        assert!(row("{".into()).json::<serde_json::Value>().unwrap_err().message().contains("\"anna\" is no JSON"));
        assert_eq!(to_json(&BTreeMap::from([([1], 2)])).unwrap_err().outcome(), Some(Outcome::NotApplied));
    }
}
