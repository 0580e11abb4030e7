//! Checks the `AWS_*` variables, and makes the settings of a bucket from them.
//!
//! `object_store` panics on a value that does not fit into a URL or a header. And without complete credentials it asks the
//! metadata service of a cloud: that signs in as the machine, or fails after a long wait.
//!
//! Invariant: no error shows the value of a variable that may be a secret.

use super::exchange::Connector;
use object_store::{
    Certificate, ClientOptions, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
};
use std::collections::BTreeMap;

/// The ways to sign in, in the order in which the library tries them. Each needs all of its variables.
const SIGN_INS: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    &["AWS_METADATA_ENDPOINT"],
];
/// These name the store. An empty one is an error, because the backups would go to Amazon instead.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
/// These name a service that gives out credentials.
const SIGN_IN_URLS: [&str; 3] = ["AWS_ENDPOINT_URL_STS", "AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_METADATA_ENDPOINT"];
/// These become a part of a URL.
const URL_PARTS: [&str; 3] = ["AWS_REGION", "AWS_DEFAULT_REGION", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"];

/// The `AWS_*` variables that have a value, without the spaces and line ends around it.
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(super) fn of_process() -> Self {
        let texts = std::env::vars_os().map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self::new(texts.flatten())
    }

    fn new(all: impl Iterator<Item = (String, String)>) -> Self {
        let ours =
            all.filter(|(name, _)| name.starts_with("AWS_")).map(|(name, value)| (name, value.trim().to_owned()));
        Self(ours.filter(|(name, value)| !value.is_empty() || ENDPOINTS.contains(&&**name)).collect())
    }

    /// The settings for a bucket. The library does not retry: [`Bucket`](super::bucket::Bucket) does.
    pub(super) fn builder(&self, bucket: &str) -> Result<AmazonS3Builder, String> {
        self.check_sign_in()?;
        self.check_bucket(bucket)?;
        let mut builder = AmazonS3Builder::new().with_client_options(self.client_options()?);
        for (name, value) in &self.0 {
            if let Ok(key) = name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>() {
                check_value(name, value)?;
                builder = builder.with_config(key, value);
            }
        }
        Ok(builder
            .with_bucket_name(bucket)
            // An endpoint with http:// is the user's own choice.
            .with_allow_http(true)
            // Files are removed one by one, and some stores lack `DeleteObjects`.
            .with_disable_bulk_delete(true)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_http_connector(Connector { has_timeouts: !self.has("AWS_TIMEOUT") }))
    }

    /// The URL of a compatible store, without a user and a password.
    pub(super) fn endpoint(&self) -> Option<String> {
        let url = url::Url::parse(ENDPOINTS.iter().find_map(|name| self.0.get(*name))?).ok()?;
        Some(url.origin().ascii_serialization())
    }

    fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    fn check_sign_in(&self) -> Result<(), String> {
        let half = |names: &&[&str]| {
            let (set, missing) =
                (names.iter().find(|name| self.has(name))?, names.iter().find(|name| !self.has(name))?);
            Some(format!("{set} is set, and needs {missing}, too"))
        };
        // The library goes past half a role, but not past half a key.
        if half(&SIGN_INS[0]).is_none() && SIGN_INS.iter().any(|names| names.iter().all(|name| self.has(name))) {
            return Ok(());
        }
        let none = "S3 needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; docs/operate/backup.md \
             (`meridian docs backup`) has other ways to sign in";
        Err(SIGN_INS.iter().find_map(half).unwrap_or_else(|| none.to_owned()))
    }

    fn check_bucket(&self, bucket: &str) -> Result<(), String> {
        // Amazon's S3 can have the bucket in the name of the host. Ceph has buckets such as `tenant:name`.
        let others = if ENDPOINTS.iter().any(|name| self.has(name)) { "._-:@+=~$" } else { "._-" };
        if bucket.is_empty() || !bucket.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c)) {
            return Err(format!("{bucket:?} is not the name of a bucket; write s3://BUCKET/PATH"));
        }
        Ok(())
    }

    fn client_options(&self) -> Result<ClientOptions, String> {
        let options = ClientOptions::new().with_timeout_disabled();
        let Some(path) = self.0.get("AWS_CA_BUNDLE") else { return Ok(options) };
        let wrong = |why: &dyn std::fmt::Display| format!("AWS_CA_BUNDLE names {path}, which cannot be used: {why}");
        let text = meridian_tls::text::read(path.as_ref()).map_err(|error| wrong(&error))?;
        let certificates = Certificate::from_pem_bundle(&text).ok().filter(|found| !found.is_empty());
        let certificates = certificates.ok_or_else(|| wrong(&"it has no certificates in PEM form"))?;
        Ok(certificates.into_iter().fold(options, ClientOptions::with_root_certificate))
    }
}

fn check_value(name: &str, value: &str) -> Result<(), String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-?=&%".contains(c);
    if (ENDPOINTS.contains(&name) || SIGN_IN_URLS.contains(&name)) && !is_url(value) {
        Err(format!("{name} must be a URL that begins with https:// or http://, and is {value:?}"))
    } else if URL_PARTS.contains(&name) && !value.chars().all(is_plain) {
        Err(format!("{name} has a space, a quote or another sign that does not belong there"))
    } else if value.contains(char::is_control) && name != "AWS_PROXY_CA_CERTIFICATE" {
        Err(format!("{name} has a line end or another control character within its value"))
    } else {
        Ok(())
    }
}

/// The library reads each URL with both of these parsers.
fn is_url(text: &str) -> bool {
    (text.starts_with("http://") || text.starts_with("https://"))
        && text.parse::<http::Uri>().is_ok()
        && url::Url::parse(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &str = "AWS_ACCESS_KEY_ID=id,AWS_SECRET_ACCESS_KEY=secret";

    /// Only makes settings, and sends nothing.
    fn builder(variables: &str, bucket: &str) -> Result<AmazonS3Builder, String> {
        let pairs = variables.split(',').filter_map(|pair| pair.split_once('='));
        Variables::new(pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))).builder(bucket)
    }

    #[test]
    fn half_a_role_does_not_sign_in_as_the_machine() {
        for (variables, missing) in [
            ("", "AWS_ACCESS_KEY_ID"),
            ("AWS_ACCESS_KEY_ID=id,AWS_SECRET_ACCESS_KEY=\n", "AWS_SECRET_ACCESS_KEY"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE=/token", "AWS_ROLE_ARN"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI=http://127.0.0.1/", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
        ] {
            assert!(builder(variables, "b").unwrap_err().contains(&format!("needs {missing}")), "{variables}");
        }
        builder("AWS_WEB_IDENTITY_TOKEN_FILE=/token,AWS_ROLE_ARN=role,AWS_ACCESS_KEY_ID=", "b").unwrap();
        builder(&format!("{KEYS},AWS_ROLE_ARN=role"), "b").unwrap();
    }

    #[test]
    fn a_value_that_would_panic_is_refused_by_its_name() {
        for wrong in [
            "AWS_SESSION_TOKEN=hid\nden",
            "AWS_ENDPOINT_URL_S3=127.0.0.1:9000",
            "AWS_ENDPOINT_URL=",
            "AWS_ENDPOINT_URL=http://127.0.0.1/a b",
            "AWS_ENDPOINT_URL=http://127.0.0.1:99999",
            "AWS_ENDPOINT_URL_STS=sts",
            "AWS_REGION=\"us-east-1\"",
            "AWS_CA_BUNDLE=/dev/null",
        ] {
            let error = builder(&format!("{KEYS},{wrong}"), "b").unwrap_err();
            assert!(error.starts_with(wrong.split('=').next().unwrap()) && !error.contains("hid"), "{error}");
        }
        for bucket in ["", "my bucket", "b?", "b#"] {
            assert!(builder(KEYS, bucket).unwrap_err().contains("not the name of a bucket"));
        }
    }
}
