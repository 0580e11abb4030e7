//! How the drill and the clients of its workloads reach the nodes: plainly, or with encrypted connections.
//!
//! With `--tls`, the drill does what the operator of a real cluster does: it makes certificates with `meridian cert
//! new`, and a user for each program.
//!
//! | who | shows | may |
//! |---|---|---|
//! | the drill itself | a node certificate | everything |
//! | the clients of a workload | the token of a user | read and write the keyspace of that workload, and nothing else |
//! | the clients in [`super::strangers`] | nothing, or a token without the right | nothing of what they try |

use super::Error;
use meridian_client::{Builder, Client, channel::Connector, user_token::NewToken};
use meridian_proto::v1::{self, Right};
use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// How somebody connects to the nodes of a cluster, and who they are to it.
#[derive(Clone, Debug)]
pub struct Access {
    builder: Builder,
    connector: Connector,
    /// The folder with the certificates of a cluster that the drill has started with TLS.
    certificates: Option<PathBuf>,
}

impl Access {
    /// Connects plainly.
    #[must_use]
    pub fn plain() -> Self {
        Self { builder: Client::builder([""; 0]), connector: Connector::default(), certificates: None }
    }

    /// Connects with these settings.
    ///
    /// # Errors
    /// When they cannot be used, for example because a file is missing.
    pub fn with(builder: Builder) -> Result<Self, Error> {
        let connector = builder.connector().map_err(|error| Error::Impossible(error.message().to_owned()))?;
        Ok(Self { builder, connector, certificates: None })
    }

    /// Makes certificates in the new folder `dir`, and connects with the one for nodes. `program` is that of the nodes.
    ///
    /// # Errors
    /// When the program fails.
    pub fn encrypted(program: &Path, dir: &Path) -> Result<Self, Error> {
        let mut command = Command::new(program);
        command.args(["cert", "new"]).arg(dir).arg("localhost").stdin(Stdio::null());
        let made = command.output().map_err(Error::io("making certificates"))?;
        if !made.status.success() {
            let why = String::from_utf8_lossy(&made.stderr).trim().to_owned();
            return Err(Error::Impossible(format!("making certificates: {why}")));
        }
        // Nodes run in other folders, and so may those who repeat their command lines.
        let node = std::path::absolute(dir.join("node")).map_err(Error::io("the folder of the certificates"))?;
        Ok(Self { certificates: Some(node.clone()), ..Self::with(Client::builder([""; 0]).tls_dir(node))? })
    }

    /// The arguments with which nodes of this cluster start.
    #[must_use]
    pub fn start_arguments(&self) -> Vec<String> {
        let folder = self.certificates.iter().map(|folder| folder.display().to_string());
        folder.flat_map(|folder| ["--tls".to_owned(), folder]).collect()
    }

    /// Whether the drill has started the cluster with TLS. Such a cluster has users.
    #[must_use]
    pub const fn has_users(&self) -> bool {
        self.certificates.is_some()
    }

    /// Settings for a client of the nodes at these addresses.
    pub fn client(&self, addresses: &[String]) -> Builder {
        self.builder.clone().with_addresses(addresses.to_vec())
    }

    /// Connects to single nodes.
    pub(crate) const fn connector(&self) -> &Connector {
        &self.connector
    }

    /// The same encrypted connections, without a certificate or a token.
    ///
    /// # Errors
    /// When the certificate of the CA cannot be used.
    pub fn anonymous(&self) -> Result<Self, Error> {
        Self::with(self.without_identity())
    }

    fn without_identity(&self) -> Builder {
        let authority = self.certificates.iter().map(|folder| folder.join("ca.crt"));
        authority.fold(Client::builder([""; 0]), Builder::ca_file)
    }

    /// Adds a user with one grant, and returns how its clients connect. `operator` is a client that may do everything.
    ///
    /// # Errors
    /// When the cluster refuses.
    pub async fn add_user(
        &self,
        operator: &Client,
        name: &str,
        (right, keyspace): (Right, &str),
    ) -> Result<Self, Error> {
        let token = NewToken::random(None);
        let grant = v1::Grant { right: right.into(), keyspace: keyspace.to_owned(), ..v1::Grant::default() };
        let tokens = vec![v1::UserToken { id: token.id, sha256: token.sha256.to_vec().into(), expires_unix_ms: 0 }];
        let user = v1::User { name: name.to_owned(), grants: vec![grant], tokens, version: 0 };
        let request = v1::SetUserRequest { name: name.to_owned(), user: Some(user), ..v1::SetUserRequest::default() };
        let added = operator.admin().set_user(request).await;
        added.map_err(|error| Error::NotReady(format!("adding the user {name}: {error}")))?;
        Self::with(self.without_identity().token(token.text))
    }
}
