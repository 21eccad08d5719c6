//! Replaces files so that, even after a crash or a power loss, a reader finds the whole old content or the whole new one.
//!
//! The content goes into a draft in the same folder, which is synced and renamed. Then the folder is synced, because the
//! name is part of it. The new file belongs to this process's user, and has the given mode less the umask.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

/// Creates or replaces a file. Several processes may do so at once.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    replace_via(&own_draft(path)?, path, content, mode).map(drop)
}

/// Like [`replace`], for a file's only writer. Its `draft` always has the same name, so crashes leave at most one behind.
/// Returns the new file, open at its end.
pub fn replace_via(draft: &Path, path: &Path, content: &[u8], mode: u32) -> io::Result<File> {
    install(draft, content, mode, || fs::rename(draft, path))
}

/// Like [`replace_via`], but you `rename` the draft within its folder yourself, for example so that it replaces nothing.
pub fn install(draft: &Path, content: &[u8], mode: u32, rename: impl FnOnce() -> io::Result<()>) -> io::Result<File> {
    let folder = draft.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // An interrupted run may have left a draft. If that stays, the next line fails.
    let _ = fs::remove_file(draft);
    // It must be a new file, so that it gets the mode, and no link can redirect the write.
    let mut file = File::options().read(true).write(true).create_new(true).mode(mode).open(draft)?;
    if let Err(error) = file.write_all(content).and_then(|()| file.sync_all()).and_then(|()| rename()) {
        // The caller needs the first error.
        let _ = fs::remove_file(draft);
        return Err(error);
    }
    File::open(folder)?.sync_all()?;
    Ok(file)
}

/// Names a draft for `path` that no other writer uses. It is random, because containers repeat process ids.
pub fn own_draft(path: &Path) -> io::Result<PathBuf> {
    let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
    let random = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    name.push(format!(".{random:016x}.new"));
    Ok(path.with_file_name(name))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_file_gets_its_content_and_mode_whatever_a_crash_has_left() {
        let folder = tempfile::tempdir().unwrap();
        let [file, draft, other] = ["file", "draft", "other"].map(|name| folder.path().join(name));
        replace(&file, b"one", 0o644).unwrap();
        fs::write(&other, "untouched").unwrap();
        symlink(&other, &draft).unwrap();
        replace_via(&draft, &file, b"two", 0o600).unwrap();
        assert_eq!([&file, &other].map(|path| fs::read_to_string(path).unwrap()), ["two", "untouched"]);
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_failure_leaves_no_draft() {
        let folder = tempfile::tempdir().unwrap();
        let taken = folder.path().join("taken");
        fs::create_dir_all(taken.join("inside")).unwrap();
        assert!(replace(&taken, b"three", 0o600).is_err());
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
