//! One connection to a host, made by the user's own `ssh`. `host.sh` answers at the other end, and describes the protocol.
//!
//! Invariant: the command that ssh runs is a constant. Names, settings and keys travel as data on standard input.

use anyhow::{Context as _, anyhow, bail};
use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

/// `exit` is on the line of `serve`, so that bash reads nothing after that line as a script.
const SCRIPT: &str = concat!(include_str!("host.sh"), "serve; exit\n");
const AS_ROOT: &str = r#"sh -c 'if [ "$(id -u)" = 0 ]; then exec bash -s; else exec sudo -n bash -s; fi'"#;
/// Many hosts are called at once, so ssh must not prompt, and must notice a dead host.
const OPTIONS: [&str; 6] = [
    "BatchMode=yes",
    "ConnectTimeout=20",
    "ServerAliveInterval=10",
    "ServerAliveCountMax=6",
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
];
/// Longest wait for one step on a host that is alive.
const STEP_MAX: Duration = Duration::from_secs(300);
const ANSWER_BYTES_MAX: u64 = 4 << 20;
const CANNOT_RUN: &str = "cannot run ssh; install OpenSSH's client";

fn ssh(config: Option<&Path>) -> Command {
    let mut ssh = Command::new("ssh");
    if let Some(config) = config {
        ssh.arg("-F").arg(config);
    }
    ssh.arg("-T").args(OPTIONS.iter().flat_map(|option| ["-o", option]));
    ssh
}

/// The name or address to which ssh connects. It differs from the destination if that is an alias.
pub(super) fn host_name(destination: &str, config: Option<&Path>) -> anyhow::Result<String> {
    let output = ssh(config).args(["-G", "--", destination]).stdin(Stdio::null()).output().context(CANNOT_RUN)?;
    let text = String::from_utf8_lossy(&output.stdout);
    let name = text.lines().find_map(|line| line.strip_prefix("hostname "));
    name.map(str::to_owned).with_context(|| format!("ssh: {}", String::from_utf8_lossy(&output.stderr).trim()))
}

/// A running ssh. It is connected by sockets, because pipes have no timeouts.
pub(super) struct Session {
    child: Child,
    requests: UnixStream,
    answers: BufReader<UnixStream>,
    messages: UnixStream,
    /// Why the connection has ended. A late answer must not be taken for that of the next request.
    ended: Option<String>,
}

impl Session {
    pub(super) fn open(destination: &str, config: Option<&Path>) -> anyhow::Result<Self> {
        let (requests, stdin) = UnixStream::pair()?;
        let (answers, stdout) = UnixStream::pair()?;
        let (messages, stderr) = UnixStream::pair()?;
        requests.set_write_timeout(Some(STEP_MAX))?;
        answers.set_read_timeout(Some(STEP_MAX))?;
        messages.set_read_timeout(Some(Duration::from_secs(1)))?;
        let child = (ssh(config).args(["--", destination, AS_ROOT]))
            .stdin(OwnedFd::from(stdin))
            .stdout(OwnedFd::from(stdout))
            .stderr(OwnedFd::from(stderr))
            .spawn()
            .context(CANNOT_RUN)?;
        let mut session = Self { child, requests, answers: BufReader::new(answers), messages, ended: None };
        session.send(SCRIPT.as_bytes())?;
        Ok(session)
    }

    /// Runs a function of `host.sh`, and returns its output.
    pub(super) fn call(&mut self, words: &[&str]) -> anyhow::Result<String> {
        self.send(&request(words)?)?;
        self.answer()
    }

    pub(super) fn send(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        if let Some(why) = &self.ended {
            bail!("{why}");
        }
        self.requests.write_all(bytes).map_err(|error| self.end(&error))
    }

    pub(super) fn answer(&mut self) -> anyhow::Result<String> {
        // The first field has the greeting of a login script, if there is one.
        let (_, code, text) = (self.field()?, self.field()?, self.field()?);
        match (code.as_str(), text.trim()) {
            ("0", _) => Ok(text),
            (_, "") => bail!("a command ended with exit code {code}"),
            (_, text) => bail!("{}", text.trim_start_matches("error: ")),
        }
    }

    fn field(&mut self) -> anyhow::Result<String> {
        let mut bytes = Vec::new();
        match (&mut self.answers).take(ANSWER_BYTES_MAX).read_until(0, &mut bytes) {
            Ok(_) if bytes.pop() == Some(0) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Ok(_) => Err(self.end(&io::ErrorKind::UnexpectedEof.into())),
            Err(error) => Err(self.end(&error)),
        }
    }

    fn end(&mut self, error: &io::Error) -> anyhow::Error {
        let mut said = Vec::new();
        // After a timeout, `said` has all that ssh has printed.
        let _ = (&self.messages).take(ANSWER_BYTES_MAX).read_to_end(&mut said);
        let why = match error.kind() {
            io::ErrorKind::WouldBlock => format!("no answer for {} s", STEP_MAX.as_secs()),
            _ => explain(String::from_utf8_lossy(&said).replace('\r', "").trim()),
        };
        anyhow!("{}", self.ended.insert(why))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Fails only if ssh has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(super) fn request(words: &[&str]) -> anyhow::Result<Vec<u8>> {
    if words.iter().any(|word| word.contains('\0')) {
        bail!("a file for this host has a zero byte, but must be text");
    }
    Ok(format!("{}\0{}\0", words.len(), words.join("\0")).into_bytes())
}

/// Adds advice to the last words of ssh.
fn explain(said: &str) -> String {
    const ADVICE: [(&str, &str); 4] = [
        ("Host key verification failed", "log in once with ssh, and check the key of the host"),
        ("Permission denied (", "ssh must log in without a prompt: use ssh-add or ssh-copy-id"),
        ("must have a tty", "log in as root, or add `Defaults:USER !requiretty` to the sudoers file"),
        ("sudo:", "log in as root, or as a user who may use sudo without a password"),
    ];
    match ADVICE.iter().find(|(sign, _)| said.contains(sign)) {
        Some((_, advice)) => format!("{said}\nnext: {advice}"),
        None if said.is_empty() => "the connection has ended".to_owned(),
        None => said.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_sent_unchanged_and_cannot_end_their_request() {
        assert_eq!(request(&["write", "a 'b'\n$c", ""]).unwrap(), b"3\0write\0a 'b'\n$c\0\0");
        assert!(request(&["write", "a\0b"]).is_err());
    }
}
