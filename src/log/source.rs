//! A file that is read through the page cache, or past it.
//!
//! The cache can have the right bytes long after the disk has lost them. So scrubs read with `O_DIRECT`. Some file systems
//! refuse this flag. Others accept it and read the cache: ext4 with `data=journal`, and btrfs for compressed files. There, a scrub
//! evicts the bytes that it is about to read. It does not do that everywhere, because overwriting a part of an evicted page costs a read.

use meridian_env::os;
use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

/// Direct reads need an address, an offset and a length that are multiples of the size of a block.
const ALIGNMENT: usize = 16 << 10;

/// A file that is open for reading.
#[derive(Debug)]
pub(crate) struct Source {
    file: File,
    is_direct: bool,
    /// Whether a read must evict its bytes from the cache to reach the disk.
    evicts: bool,
}

impl From<File> for Source {
    fn from(file: File) -> Self {
        Self { file, is_direct: false, evicts: false }
    }
}

impl AsRef<File> for Source {
    fn as_ref(&self) -> &File {
        &self.file
    }
}

impl Source {
    pub(crate) fn cached(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self::from)
    }

    pub(crate) fn direct(path: &Path) -> io::Result<Self> {
        let file = match os::open_direct(File::options().read(true), path) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                return Ok(Self { file: File::open(path)?, is_direct: false, evicts: true });
            }
            opened => opened?,
        };

        // Only the cache can serve a read that is not aligned.
        let evicts = file.read_at(&mut [0], 1).is_ok();
        Ok(Self { file, is_direct: true, evicts })
    }

    pub(crate) fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    pub(crate) fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        if self.evicts && !out.is_empty() {
            // Dirty pages stay, but all bytes that a scrub reads were synced.
            let _only_advice = os::evict(&self.file, Some(offset..offset + out.len() as u64));
        }
        if !self.is_direct || out.is_empty() {
            return self.file.read_exact_at(out, offset);
        }

        let skipped = (offset % ALIGNMENT as u64) as usize;
        let needed = skipped + out.len();
        let mut memory = vec![0; needed + 2 * ALIGNMENT];
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let blocks = &mut memory[start..][..needed.next_multiple_of(ALIGNMENT)];
        let mut filled = 0;
        while filled < needed {
            match self.file.read_at(&mut blocks[filled..], offset - skipped as u64 + filled as u64)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => filled += count,
            }
        }
        out.copy_from_slice(&blocks[skipped..needed]);
        Ok(())
    }
}

/// The offset at which a file on the disk first differs from `expected`, if it does. Blocks.
///
/// # Errors
/// When the file cannot be read.
pub fn first_difference(path: &Path, expected: &[u8]) -> io::Result<Option<usize>> {
    let source = Source::direct(path)?;
    let size = source.size()?;
    let mut found = vec![0; size.min(expected.len() as u64) as usize];
    source.read_exact_at(&mut found, 0)?;
    let changed = found.iter().zip(expected).position(|(found, expected)| found != expected);
    Ok(changed.or_else(|| (size != expected.len() as u64).then_some(found.len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direct_reads_take_any_offset_and_length() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let bytes: Vec<u8> = (0..3 * ALIGNMENT + 5).map(|at| (at % 251) as u8).collect();
        std::fs::write(&path, &bytes).unwrap();
        let source = Source::direct(&path).unwrap();
        for range in [0..1, 7..7, ALIGNMENT - 1..2 * ALIGNMENT + 1, ALIGNMENT..bytes.len()] {
            let mut found = vec![0; range.len()];
            source.read_exact_at(&mut found, range.start as u64).unwrap();
            assert_eq!(found, bytes[range]);
        }
        assert!(source.read_exact_at(&mut [0; 6], 3 * ALIGNMENT as u64).is_err());
        assert_eq!(first_difference(&path, &bytes).unwrap(), None);
        assert_eq!(first_difference(&path, &bytes[..9]).unwrap(), Some(9));
        assert_eq!(first_difference(&path, &[0, 1, 7]).unwrap(), Some(2));
    }
}
