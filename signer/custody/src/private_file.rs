//! Files that only their owner may read: secrets, sealed seeds, backup shares.

use std::{
    fs::File,
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use holdfast_input::file;
use holdfast_proto::durable;
use holdfast_signer_keys::{error::CustodyError, memory::LockedBytes};
use rustix::fs::{CWD, RenameFlags, renameat_with};

/// The text of a secret file, in locked memory.
#[derive(Debug)]
pub struct SecretText(LockedBytes);

impl SecretText {
    /// The text in the bytes of a file. [`CustodyError::Wrong`] says why there is none, without naming the file.
    pub fn decode(saved: &[u8]) -> Result<Self, CustodyError> {
        let decode =
            |room: &mut [u8]| file::decode(saved, room).map_err(|error| CustodyError::Wrong(error.to_string()));
        LockedBytes::new(file::room_for(saved), decode).map(Self)
    }

    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("it was read as UTF-8, and its pages are read-only since")
    }

    /// With a byte order mark in front. Earlier releases took the mark of a file as part of the secret.
    pub fn marked(&self) -> Result<Self, CustodyError> {
        Self::joined(&[file::MARK, self.as_str()])
    }

    fn joined(parts: &[&str]) -> Result<Self, CustodyError> {
        let length = parts.iter().map(|part| part.len()).sum();
        let fill = |room: &mut [u8]| {
            room.iter_mut().zip(parts.iter().flat_map(|part| part.bytes())).for_each(|(to, from)| *to = from);
            Ok(length)
        };
        LockedBytes::new(length, fill).map(Self)
    }
}

/// Reads a passphrase or PIN: one line of text, without its line end, from any editor.
pub fn read_line(path: &Path, what: &str) -> Result<SecretText, CustodyError> {
    line(&read(path, what)?, path, what)?.ok_or_else(|| wrong(path, what, "is empty"))
}

/// Like [`read_line`], for a file that another program keeps up to date.
pub(crate) fn read_current_line(path: &Path, what: &str) -> Result<SecretText, CustodyError> {
    let saved = read(path, what)?;
    // After a power cut, a file that was just written can hold only zeros.
    current_line(if saved.iter().all(|byte| *byte == 0) { &[] } else { &saved }, path, what)
}

/// A program that rewrites the file empties it first, so the next start may succeed.
fn current_line(saved: &[u8], path: &Path, what: &str) -> Result<SecretText, CustodyError> {
    line(saved, path, what)?.ok_or_else(|| CustodyError::Unavailable(format!("{what} {} is empty", path.display())))
}

/// Like [`read_line`]. A second entry is what earlier releases read in the file, if that differs: they kept a byte order
/// mark. A seed may be sealed with it, or a token may have it in its PIN.
pub fn readings(path: &Path, what: &str) -> Result<Vec<SecretText>, CustodyError> {
    let saved = read(path, what)?;
    let plain = current_line(&saved, path, what)?;
    let former = std::str::from_utf8(&saved).unwrap_or(plain.as_str());
    let former = former.strip_suffix('\n').unwrap_or(former);
    let former = former.strip_suffix('\r').unwrap_or(former);
    if former == plain.as_str() || former.contains(['\n', '\0']) {
        return Ok(vec![plain]);
    }
    let former = SecretText::joined(&[former])?;
    Ok(vec![plain, former])
}

fn line(saved: &[u8], path: &Path, what: &str) -> Result<Option<SecretText>, CustodyError> {
    let text = text(saved, path, what)?;
    let text = text.as_str().trim_matches('\n');
    let mut lines = text.lines().filter(|line| !line.trim().is_empty());
    // Spaces are part of the secret, even if it has nothing else.
    match (lines.next().unwrap_or(text), lines.next()) {
        ("", _) => Ok(None),
        (line, None) if !line.contains('\n') => SecretText::joined(&[line]).map(Some),
        _ => Err(wrong(path, what, "has more than one line")),
    }
}

/// Reads text from any editor. Its lines end with `\n`.
pub(crate) fn read_text(path: &Path, what: &str) -> Result<SecretText, CustodyError> {
    text(&read(path, what)?, path, what)
}

fn text(saved: &[u8], path: &Path, what: &str) -> Result<SecretText, CustodyError> {
    SecretText::decode(saved).map_err(|error| match error {
        CustodyError::Wrong(why) => wrong(path, what, &why),
        other => other,
    })
}

/// Reads a file straight into locked memory. Refuses one that others may read or write, or that belongs to another
/// user.
pub fn read(path: &Path, what: &str) -> Result<LockedBytes, CustodyError> {
    let unavailable = |e: io::Error| CustodyError::Unavailable(format!("{what} {}: {e}", path.display()));
    let mut file = File::open(path).map_err(unavailable)?;
    // Check the open file, not the path, which may name another file by now.
    let meta = file.metadata().map_err(unavailable)?;
    if !meta.is_file() {
        return Err(wrong(path, what, "is not a regular file"));
    }
    if meta.len() > file::SECRET as u64 {
        return Err(wrong(path, what, "is larger than 64 KiB"));
    }
    if file::is_exposed(&meta) && meta.mode() & forbidden_bits(path) != 0 {
        let mode = meta.mode() & 0o777;
        return Err(wrong(path, what, &format!("is open to group or others (mode {mode:03o}): run chmod 600 on it")));
    }
    let us = rustix::process::geteuid().as_raw();
    if meta.uid() != 0 && meta.uid() != us {
        return Err(wrong(path, what, "belongs to another user"));
    }
    // One extra byte, to detect the end of the file.
    LockedBytes::new(meta.len() as usize + 1, |room| {
        let mut length = 0;
        while length < room.len() {
            match file.read(&mut room[length..]) {
                Ok(0) => return Ok(length),
                Ok(read) => length += read,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(unavailable(e)),
            }
        }
        Err(unavailable(io::Error::other("grew while it was read")))
    })
}

/// Writes a new file with mode 0600, atomically. It is durable when this returns. Fails if the file exists.
pub fn create(path: &Path, content: &[u8]) -> io::Result<()> {
    let draft = durable::own_draft(path)?;
    let rename = || Ok(renameat_with(CWD, &draft, CWD, path, RenameFlags::NOREPLACE)?);
    durable::install(&draft, content, 0o600, rename).map(drop)
}

/// Like [`create`], but replaces an existing file.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    durable::replace(path, content, 0o600)
}

/// The files of systemd credentials have an ACL, which shows as group bits. It is harmless, because only the service
/// can enter their directory.
fn forbidden_bits(path: &Path) -> u32 {
    let credentials = std::env::var_os("CREDENTIALS_DIRECTORY").map(PathBuf::from);
    match credentials {
        Some(directory) if path.parent() == Some(&directory) => 0o037,
        _ => 0o077,
    }
}

fn wrong(path: &Path, what: &str, why: &str) -> CustodyError {
    CustodyError::Wrong(format!("{what} {} {why}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    fn file(content: &[u8], mode: u32) -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        create(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        (directory, path)
    }

    #[test]
    fn a_secret_is_one_line() {
        for (content, secret) in [
            (&b"1234"[..], Some("1234")),
            (b"12 34\n", Some("12 34")),
            (b"1\r\n", Some("1")),
            (b"\xef\xbb\xbf1\r\n\r\n", Some("1")),
            (b"\xff\xfe1\0\r\0\n\0", Some("1")),
            (b"1\x002\x00", None),
            (b"\xef\xbb\xbf", None),
            (b" \n1 \n\t\n", Some("1 ")),
            (b"\n", None),
            (b"", None),
        ] {
            let (_directory, path) = file(content, 0o600);
            assert_eq!(read_line(&path, "PIN file").ok().as_ref().map(|s| s.as_str()), secret);
        }
        let (_directory, path) = file(b"1\n2\n", 0o600);
        assert!(matches!(read_line(&path, "PIN file"), Err(CustodyError::Wrong(_))));
    }

    #[test]
    fn a_secret_is_read_into_locked_memory() {
        let (_directory, path) = file(b"1234\n", 0o600);
        let secret = read_line(&path, "passphrase file").unwrap();
        holdfast_signer_keys::memory::testing::is_guarded(secret.as_str().as_ptr() as usize);
        assert_eq!(format!("{secret:?}"), "SecretText(LockedBytes)");
    }

    #[test]
    fn a_secret_open_to_others_is_refused() {
        for mode in [0o640, 0o604, 0o620, 0o601, 0o644] {
            let (_directory, path) = file(b"1234", mode);
            let refusal = read_line(&path, "PIN file").unwrap_err().to_string();
            assert!(refusal.contains("chmod 600"), "{refusal}");
        }
        let (_directory, path) = file(b"1234", 0o400);
        assert!(read_line(&path, "PIN file").is_ok());
    }

    #[test]
    fn a_missing_secret_is_unavailable() {
        let directory = tempfile::tempdir().unwrap();
        let missing = read_line(&directory.path().join("none"), "PIN file");
        assert!(matches!(missing, Err(CustodyError::Unavailable(_))));
    }

    #[test]
    fn an_existing_file_is_never_replaced() {
        let (directory, path) = file(b"first", 0o600);
        assert_eq!(create(&path, b"second").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "a draft was left behind");
    }
}
