//! Follows advice: runs the commands of findings and refused starts as they are printed.

use super::fleet::{Fleet, PATIENCE, PATIENT_DEADLINE, eventually, meridian};
use serde_json::Value;
use std::process::Output;

/// The command in a text that begins with these words. It stands in backticks, or ends its line.
pub(crate) fn command_in(text: &str, words: &str) -> String {
    let start = text.rfind(&format!("meridian {words}")).unwrap_or_else(|| panic!("no `{words}` in {text}"));
    text[start..].split(['`', '\n']).next().unwrap().to_owned()
}

impl Fleet {
    /// Runs a line in a shell in which `meridian` reaches this cluster.
    pub(crate) fn paste(&self, line: &str) -> Output {
        let mut shell = std::process::Command::new("sh");
        shell.arg("-ec").arg(format!(r#"meridian() {{ "$0" "$@"; }}; {line}"#)).arg(meridian().get_program());
        shell
            .env_clear()
            .env("MERIDIAN_ENDPOINTS", self.addresses().join(","))
            .env("MERIDIAN_DEADLINE", PATIENT_DEADLINE);
        shell.output().unwrap()
    }

    /// Runs a line that must succeed, and returns its output.
    pub(crate) fn follow(&self, line: &str) -> String {
        let output = self.paste(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a recovery. It must change nothing at first, and name the flag that accepts the loss.
    pub(crate) fn follow_recovery(&self, line: &str) -> String {
        let refused = self.paste(line);
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(refused.status.code() == Some(2) && said.contains("--accept-data-loss"), "{line}: {refused:?}");
        self.follow(&format!("{line} --accept-data-loss"))
    }

    /// The texts of the doctor's findings of a kind.
    fn findings(&self, kind: &str) -> Result<Vec<String>, String> {
        let output = self.run(&["cluster", "doctor", "-o", "json"]);
        let said: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let all = said["findings"].as_array().ok_or_else(|| format!("{output:?}"))?;
        Ok(all.iter().filter(|one| one["kind"] == kind).map(|one| one["text"].as_str().unwrap().to_owned()).collect())
    }

    /// Waits for a finding with a command that begins with these words, and returns that command.
    pub(crate) async fn advice(&self, kind: &str, words: &str) -> String {
        let text = eventually(PATIENCE, kind, || async {
            let texts = self.findings(kind)?;
            texts
                .iter()
                .find(|text| text.contains(&format!("meridian {words}")))
                .cloned()
                .ok_or_else(|| texts.join("\n"))
        })
        .await;

        if let Some((_, rest)) = text.split_once(words).filter(|_| words.ends_with("recover")) {
            let is_last = rest.matches("`meridian ").count() == rest.matches("`meridian docs").count();
            assert!(is_last && rest.contains("can lose writes"), "{text}");
        }
        command_in(&text, words)
    }

    /// Waits until the cluster is healthy, and has no finding of a kind.
    pub(crate) async fn is_rid_of(&self, kind: &str) {
        self.healthy().await;
        eventually(PATIENCE, "the end of the finding", || async { self.findings(kind)?.pop().map_or(Ok(()), Err) })
            .await;
    }
}
