//! Passwords of etcd's API. A password stands for an ordinary token, whose secret is derived from it with PBKDF2. So it is listed,
//! revoked and backed up as a token is, and the cluster stores only the SHA-256 of that secret.
//!
//! The constants here are part of the stored format. Other ones need another [`MARK`].

use aws_lc_rs::pbkdf2;
use meridian_client::user_token::hash_of;
use meridian_env as env;
use meridian_etcd::Fault;
use meridian_placement::access::Token;
use std::{num::NonZeroU32, sync::Arc, time::Duration};
use tokio::{sync::Semaphore, time::timeout};

/// The id of such a token begins with this. The rest is random, and the id is the salt.
const MARK: &str = "pw";
/// These take about as long as etcd's bcrypt.
const ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("it is not 0");
/// Longest wait for the other passwords.
const WAIT_MAX: Duration = Duration::from_secs(5);

pub(crate) fn is_password(token: &Token) -> bool {
    token.id.starts_with(MARK)
}

/// Gives a user this password instead of the one that it has. `None`: no password.
pub(crate) fn replace(tokens: &mut Vec<Token>, password: Option<&Token>) {
    if password.is_none_or(|password| !tokens.contains(password)) {
        tokens.retain(|token| !is_password(token));
        tokens.extend(password.cloned());
    }
}

/// Derives the secrets of passwords. Anybody can try passwords, so they get one core of the node at most.
pub(crate) struct Passwords {
    core: Arc<Semaphore>,
}

impl Default for Passwords {
    fn default() -> Self {
        Self { core: Arc::new(Semaphore::new(1)) }
    }
}

impl Passwords {
    /// The record for a password. If it is the `stored` one again, the record stays, and so do the logins and their streams.
    pub(crate) async fn record_of(&self, password: String, stored: Option<&Token>) -> Result<Token, Fault> {
        if let Some(stored) = stored
            && self.record_with(stored.id.clone(), password.clone()).await? == *stored
        {
            return Ok(stored.clone());
        }
        self.record_with(format!("{MARK}{:014x}", env::random_u64() >> 8), password).await
    }

    async fn record_with(&self, id: String, password: String) -> Result<Token, Fault> {
        Ok(Token { sha256: hash_of(&self.secret_of(id.clone(), password).await?).to_vec().into(), id, expires_ms: 0 })
    }

    /// The text of the token with this id. It is valid if the password is right.
    pub(crate) async fn token_of(&self, id: &str, password: String) -> Result<String, Fault> {
        Ok(format!("mrd1.{id}.{}", self.secret_of(id.to_owned(), password).await?))
    }

    async fn secret_of(&self, id: String, password: String) -> Result<String, Fault> {
        let turn = timeout(WAIT_MAX, Arc::clone(&self.core).acquire_owned())
            .await
            .map_err(|_late| Fault::TOO_MANY_REQUESTS)?;
        let derive = move || {
            let (_turn, mut secret) = (turn, [0; 32]);
            pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ROUNDS, id.as_bytes(), password.as_bytes(), &mut secret);
            secret.iter().map(|byte| format!("{byte:02x}")).collect()
        };
        tokio::task::spawn_blocking(derive).await.map_err(|_cancelled| Fault::STOPPED)
    }
}

#[cfg(test)]
mod tests {
    /// The secret comes from Python's `hashlib.pbkdf2_hmac`.
    #[tokio::test]
    async fn a_password_always_gives_the_same_token() {
        let token = super::Passwords::default().token_of("pw1", "secret".into()).await.unwrap();
        assert_eq!(token, "mrd1.pw1.cc652bff034f7f487b053d81cd39deab6bd62429e3c6428c34a8fb4464dc08b2");
    }
}
