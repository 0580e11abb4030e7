//! What an error of a file operation means. All code that reads or writes stored data decides by this table.
//!
//! The numbers come from `blk_errors` in Linux's `block/blk-core.c`, which direct reads pass on, and from `EFSBADCRC` and
//! `EFSCORRUPTED` of ext4 and XFS. `EBADE` stays unknown: it is a wrong checksum in ZFS, but another host's reservation of a SCSI disk.

use rustix::io::Errno;
use std::{fmt, fs::Metadata, io, path::Path};

/// The class of an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StorageFault {
    /// Stored bytes have changed, or are gone. Only this class leads to a repair.
    Damage,
    /// The disk or a quota is full.
    NoSpace,
    /// The data is sound, and an operator has to apply this remedy.
    Setup(&'static str),
    /// A later attempt may succeed.
    Passing,
    /// Any other error.
    Unknown,
}

impl StorageFault {
    /// Classifies an error of the system, or one of Meridian's own checks.
    #[must_use]
    pub fn of(error: &io::Error) -> Self {
        match (errno(error), error.kind()) {
            (Some(errno), _) => Self::of_errno(errno),
            (None, io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) => Self::Damage,
            (None, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => Self::NoSpace,
            (None, _) => Self::Unknown,
        }
    }

    /// `None` unless the system has reported the error.
    #[must_use]
    pub fn of_system(error: &io::Error) -> Option<Self> {
        errno(error).map(Self::of_errno)
    }

    fn of_errno(errno: Errno) -> Self {
        match errno {
            Errno::IO | Errno::BADMSG => Self::Damage,
            _ if crate::os::DAMAGE_ERRORS.contains(&errno) => Self::Damage,

            Errno::NOSPC | Errno::DQUOT => Self::NoSpace,

            Errno::ACCESS | Errno::PERM => Self::Setup("let this user read and write it (chown, chmod)"),
            Errno::ROFS => Self::Setup("make its file system writable"),
            Errno::STALE | Errno::NODEV | Errno::NXIO | Errno::NOTCONN => Self::Setup("mount its file system again"),
            Errno::ISDIR | Errno::NOTDIR | Errno::LOOP => Self::Setup("correct the folders and links in its path"),
            Errno::MFILE | Errno::NFILE => Self::Setup("allow more open files (ulimit -n, LimitNOFILE=)"),
            Errno::FBIG => Self::Setup("allow larger files (ulimit -f, LimitFSIZE=)"),

            Errno::INTR | Errno::AGAIN | Errno::BUSY | Errno::NOMEM | Errno::TIMEDOUT | Errno::NOLINK => Self::Passing,
            _ => Self::Unknown,
        }
    }
}

/// False only if the system says that there is no such file of this type. After any other error, the use of the path reports it.
pub fn may_be(path: &Path, has_type: fn(&Metadata) -> bool) -> bool {
    match path.metadata() {
        Ok(found) => has_type(&found),
        Err(error) => !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
    }
}

/// An error of the system with a longer message.
#[derive(Debug)]
struct Described {
    errno: Errno,
    message: String,
}

impl fmt::Display for Described {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Described {}

fn errno(error: &io::Error) -> Option<Errno> {
    Errno::from_io_error(error).or_else(|| Some(error.get_ref()?.downcast_ref::<Described>()?.errno))
}

/// The same error, whose message ends with the remedy if there is one.
#[must_use]
pub fn with_remedy(error: &io::Error) -> io::Error {
    described("", error)
}

/// As [`with_remedy`], and the message begins with the file or the offset.
#[must_use]
pub fn error_at(place: impl fmt::Display, error: &io::Error) -> io::Error {
    described(&format!("{place}: "), error)
}

/// Keeps the kind and the class.
fn described(prefix: &str, error: &io::Error) -> io::Error {
    let message = match Errno::from_io_error(error).map(StorageFault::of_errno) {
        Some(StorageFault::Setup(remedy)) => format!("{prefix}{error}; {remedy}"),
        _ => format!("{prefix}{error}"),
    };
    match errno(error) {
        Some(errno) => io::Error::new(error.kind(), Described { errno, message }),
        None => io::Error::new(error.kind(), message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_change_no_class_and_repeat_no_remedy() {
        let placed = |error: &io::Error| error_at("log", &error_at("file", error));
        for error in (1..134).map(io::Error::from_raw_os_error).chain([io::ErrorKind::UnexpectedEof.into()]) {
            assert_eq!(StorageFault::of(&placed(&error)), StorageFault::of(&error), "{error}");
            assert_eq!(placed(&error).kind(), error.kind());
        }

        let message = placed(&Errno::ACCESS.into()).to_string();
        assert!(message.starts_with("log: file: ") && message.matches("chown").count() == 1, "{message}");
    }
}
