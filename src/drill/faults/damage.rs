//! Flips bits in the files of running nodes, and checks that the nodes report exactly that damage and repair it.

use crate::{Error, api, cluster::Cluster};
use meridian_telemetry::DAMAGE_FOUND;
use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::FileExt,
    path::Path,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Most time for the checks and the repairs.
const REPAIRED_WITHIN: Duration = Duration::from_secs(60);
const ASK_FOR_REPAIRS_EVERY: Duration = Duration::from_millis(200);
/// One file of each of these kinds is damaged: its folder, and how its name ends.
const FILES: [(&str, &str); 4] =
    [("log", ".segment"), ("snapshots", ".snapshot"), ("", "map.bin"), ("", "identity.json")];

/// Flips a bit in each kind of file of a data directory.
pub(crate) fn flip_bits(data: &Path, rng: &mut StdRng) -> Result<(), Error> {
    for (folder, suffix) in FILES {
        match flip_bit(&data.join(folder), suffix, rng) {
            // The node has just removed the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            flipped => flipped.map_err(Error::io(format!("damaging {}", data.display())))?,
        }
    }
    Ok(())
}

fn flip_bit(folder: &Path, suffix: &str, rng: &mut StdRng) -> io::Result<()> {
    let mut paths = fs::read_dir(folder)?.map(|file| Ok(file?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.to_string_lossy().ends_with(suffix));
    paths.sort();
    let Some(path) = paths.choose(rng) else { return Ok(()) };
    let mut file = File::options().read(true).write(true).open(path)?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    // A segment ends with zeros that are not in use yet.
    let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { return Ok(()) };
    let at = rng.random_range(0..=last);
    file.write_all_at(&[bytes[at] ^ (1 << rng.random_range(0..8))], at as u64)
}

/// The reports of damage in the logs of the nodes.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// How many were there at the last look.
    seen: u64,
}

impl Reports {
    fn take_new(&mut self, cluster: &Cluster) -> u64 {
        let all: u64 = cluster.nodes.iter().map(|node| node.count_log_lines(DAMAGE_FOUND)).sum();
        all.saturating_sub(std::mem::replace(&mut self.seen, all))
    }

    /// To be called when no bit was flipped since the last look. Returns a violation.
    pub(crate) fn check_none(&mut self, cluster: &Cluster) -> Option<String> {
        (self.take_new(cluster) > 0)
            .then(|| format!("a node has logged \"{DAMAGE_FOUND}\", although no fault had damaged any"))
    }

    /// Waits until these nodes have repaired their files. Returns a violation.
    pub(crate) async fn check_repaired(&mut self, cluster: &Cluster, damaged: &[usize]) -> Option<String> {
        // Each is asked itself, because a check leaves out the nodes that are out of contact.
        for index in damaged {
            if let Err(violation) = until_sound(cluster, *index).await {
                return Some(violation);
            }
        }
        (self.take_new(cluster) < damaged.len() as u64)
            .then(|| "not all nodes have noticed their flipped bits".to_owned())
    }
}

/// Waits until a whole check through this node finds no damage any more.
async fn until_sound(cluster: &Cluster, via: usize) -> Result<(), String> {
    let until = Instant::now() + REPAIRED_WITHIN;
    let mut run = meridian_env::random_u64().max(1);
    loop {
        let answer = api::verify(&cluster.access, &cluster.addresses()[via], run).await;
        if let Ok(nodes) = &answer
            && nodes.iter().all(|node| node.is_done)
        {
            if nodes.iter().all(|node| node.damage.is_empty()) {
                return Ok(());
            }
            run = meridian_env::random_u64().max(1);
        }
        if Instant::now() >= until {
            return Err(format!("flipped bits were not repaired within {REPAIRED_WITHIN:?}: {answer:?}"));
        }
        sleep(ASK_FOR_REPAIRS_EVERY).await;
    }
}
