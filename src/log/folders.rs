//! Creates folders, and names the real cause if that fails.

use std::{fs, io, path::Path};

/// As [`fs::create_dir_all`].
///
/// # Errors
/// Those of the file system, after [`cause_of_creation`].
pub fn create_folders(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path).map_err(|error| cause_of_creation(path, error))
}

/// Why a folder could not be created. A file system that has shut down says "File exists" for a sound folder, which would invite
/// the operator to remove it. Only a look at the folder shows the real error.
#[must_use]
pub fn cause_of_creation(path: &Path, error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::AlreadyExists {
        return error;
    }
    match fs::metadata(path) {
        Err(cause) if rustix::io::Errno::from_io_error(&cause) == Some(rustix::io::Errno::IO) => {
            io::Error::other(format!(
                "{cause}; the file system may have shut down: read the kernel's log, then unmount it and mount it again"
            ))
        }
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => cause,
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_that_exists_and_cannot_be_entered_fails_with_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        let circle = dir.path().join("circle");
        std::os::unix::fs::symlink(&circle, &circle).unwrap();
        let error = create_folders(&circle).unwrap_err();
        assert_eq!(rustix::io::Errno::from_io_error(&error), Some(rustix::io::Errno::LOOP), "{error}");

        fs::write(dir.path().join("file"), "").unwrap();
        assert_eq!(create_folders(&dir.path().join("file")).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    }
}
