//! Text files read the same from any editor: UTF-8, or UTF-16 with a byte order mark, with any line ends.
//!
//! Any of them may hold a secret. So buffers erase themselves, and get their full capacity at once, because a growing
//! one would leave copies in memory. A file that is too large or not text gives [`ErrorKind::InvalidData`].

use std::{
    fs::{File, Metadata},
    io::{self, ErrorKind, Read},
    os::unix::fs::MetadataExt,
    path::Path,
};

use encoding_rs::UTF_8;
use zeroize::Zeroizing;

/// The most bytes in a passphrase, PIN, password, seed or share file.
pub const SECRET: usize = 64 << 10;
/// The most bytes in a configuration.
pub const CONFIGURATION: usize = 1 << 20;
/// The most bytes in a file of certificates or keys. All public CAs together need about 250 KiB.
pub const PEM: usize = 4 << 20;
/// The most bytes in a channel backup.
pub const CHANNEL_BACKUP: usize = 64 << 20;

/// The byte order mark, which some editors put at the start of a file.
pub const MARK: &str = "\u{feff}";

/// Whether a secret file is open to more than its owner. Only root may let a group of a service read one, as Kubernetes
/// does with a pod's `fsGroup`.
pub fn is_exposed(file: &Metadata) -> bool {
    exposes(file.mode(), file.uid(), file.gid())
}

fn exposes(mode: u32, owner: u32, group: u32) -> bool {
    mode & if owner == 0 && group != 0 { 0o037 } else { 0o077 } != 0
}

/// Reads a file of at most `limit` bytes. Its lines end with `\n`.
pub fn text(path: &Path, limit: usize) -> io::Result<Zeroizing<String>> {
    decoded(&read(File::open(path)?, limit)?)
}

/// Reads a password without the line ends around it. Spaces may be part of it, so they stay.
pub fn password(path: &Path) -> io::Result<Zeroizing<String>> {
    Ok(Zeroizing::new(text(path, SECRET)?.trim_matches('\n').to_owned()))
}

/// Reads certificates or keys. Removes the indentation that they have if they were copied from a page.
pub fn pem(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    pem_from(File::open(path)?)
}

/// Like [`pem`], for a file that is open.
pub fn pem_from(file: File) -> io::Result<Zeroizing<Vec<u8>>> {
    let text = lossy(&read(file, PEM)?)?;
    let mut pem = Zeroizing::new(Vec::with_capacity(text.len() + 1));
    for line in text.lines() {
        pem.extend_from_slice(line.trim_ascii().as_bytes());
        pem.push(b'\n');
    }
    Ok(pem)
}

fn read(file: File, limit: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    let too_large = || match limit >> 20 {
        0 => invalid(format!("is larger than {} KiB, the limit for such a file", limit >> 10)),
        mib => invalid(format!("is larger than {mib} MiB, the limit for such a file")),
    };
    let expected = match usize::try_from(file.metadata()?.len()) {
        // Pipes and devices have no size.
        Ok(0) => limit.min(CONFIGURATION),
        Ok(size) if size <= limit => size,
        _ => return Err(too_large()),
    };
    let mut saved = Zeroizing::new(Vec::with_capacity(expected + 1));
    if file.take(limit as u64 + 1).read_to_end(&mut saved)? > limit {
        return Err(too_large());
    }
    Ok(saved)
}

/// The text in the bytes of a file; see [`decode`].
pub fn decoded(saved: &[u8]) -> io::Result<Zeroizing<String>> {
    to_string(saved, Malformed::Refuse)
}

/// Like [`decoded`], for a file whose meaning lies in ASCII. Excel saves names in the system's code page, and they
/// become replacement characters.
pub fn lossy(saved: &[u8]) -> io::Result<Zeroizing<String>> {
    to_string(saved, Malformed::Replace)
}

/// How many bytes [`decode`] may write.
pub fn room_for(saved: &[u8]) -> usize {
    UTF_8.new_decoder().max_utf8_buffer_length(saved.len()).expect("files have a limit far below the address space")
}

/// Writes the text in `saved` into `room`, which may be locked memory, and must have the size that [`room_for`] says.
/// Returns its length. The text is UTF-8, has no byte order marks, and its lines end with `\n`.
pub fn decode(saved: &[u8], room: &mut [u8]) -> io::Result<usize> {
    decode_into(saved, room, Malformed::Refuse)
}

/// What to do with bytes that are not valid in the file's encoding.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Malformed {
    Refuse,
    Replace,
}

fn to_string(saved: &[u8], malformed: Malformed) -> io::Result<Zeroizing<String>> {
    let mut room = Zeroizing::new(vec![0; room_for(saved)]);
    let length = decode_into(saved, &mut room, malformed)?;
    Ok(Zeroizing::new(as_text(&room[..length]).to_owned()))
}

fn decode_into(saved: &[u8], room: &mut [u8], malformed: Malformed) -> io::Result<usize> {
    let (_, _, length, has_replaced) = UTF_8.new_decoder().decode_to_utf8(saved, room, true);
    let length = normalise_lines(&mut room[..length]);
    let is_refused = has_replaced && malformed == Malformed::Refuse;
    // No text has a NUL. UTF-16 without a mark is full of them, and would make a wrong PIN, which locks a token.
    let is_wrong = |c: char| c == '\0' || is_refused && c == char::REPLACEMENT_CHARACTER;
    match as_text(&room[..length]).lines().position(|line| line.contains(is_wrong)) {
        Some(index) => Err(invalid(format!("is not UTF-8 in line {}: save it as UTF-8", index + 1))),
        None => Ok(length),
    }
}

fn as_text(decoded: &[u8]) -> &str {
    str::from_utf8(decoded).expect("the decoder writes UTF-8, and only whole characters were removed")
}

/// Ends each line with `\n`, in place, and returns the new length.
fn normalise_lines(text: &mut [u8]) -> usize {
    let (mut next, mut written) = (0, 0);
    while next < text.len() {
        // Files that were joined have a mark where each of them began.
        let begins_line = written == 0 || text[written - 1] == b'\n';
        let (taken, byte) = match &text[next..] {
            rest if begins_line && rest.starts_with(MARK.as_bytes()) => (MARK.len(), None),
            [b'\r', b'\n', ..] => (2, Some(b'\n')),
            [b'\r', ..] => (1, Some(b'\n')),
            rest => (1, Some(rest[0])),
        };
        next += taken;
        if let Some(byte) = byte {
            text[written] = byte;
            written += 1;
        }
    }
    written
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why.into())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tempfile::NamedTempFile;

    use super::*;

    #[test]
    fn only_root_may_share_a_secret_and_only_with_a_group_that_reads() {
        for (mode, owner, group, is_exposed) in [
            (0o600, 1000, 1000, false),
            (0o440, 0, 1000, false),
            (0o440, 1000, 1000, true),
            (0o440, 0, 0, true),
            (0o660, 0, 1000, true),
            (0o444, 0, 1000, true),
        ] {
            assert_eq!(exposes(mode, owner, group), is_exposed, "{mode:o} {owner}:{group}");
        }
    }

    fn saved(bytes: &[u8]) -> NamedTempFile {
        let mut file = NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    /// `text` in each encoding that editors write, with every line end.
    fn forms(text: &str) -> Vec<NamedTempFile> {
        let mut forms = Vec::new();
        for end in ["\n", "\r\n", "\r"] {
            let plain = text.replace('\n', end);
            let marked = format!("{MARK}{plain}");
            forms.extend([saved(plain.as_bytes()), saved(marked.as_bytes())]);
            for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                forms.push(saved(&marked.encode_utf16().flat_map(bytes).collect::<Vec<_>>()));
            }
        }
        forms
    }

    #[test]
    fn every_editor_saves_the_same_text() {
        let original = "alias = \"Zo\u{eb} \u{65e5}\u{672c} \u{1f980}\"\n\n# two\n";
        for form in forms(original) {
            assert_eq!(*text(form.path(), SECRET).unwrap(), original);
        }
        for form in forms("\n pass w\u{f6}rd \n\n") {
            assert_eq!(*password(form.path()).unwrap(), " pass w\u{f6}rd ");
        }
        let longest = format!("{MARK}{}", "\u{65e5}".repeat(99));
        let utf16: Vec<u8> = longest.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(decoded(&utf16).unwrap().len(), 3 * 99);
    }

    #[test]
    fn joined_and_indented_certificates_keep_every_line() {
        let joined = saved(b"\xef\xbb\xbfBEGIN\r\n  abc \r\nEND\r\n\xef\xbb\xbfBEGIN\n# caf\xe9\nEND");
        assert_eq!(*pem(joined.path()).unwrap(), "BEGIN\nabc\nEND\nBEGIN\n# caf\u{fffd}\nEND\n".as_bytes());
    }

    #[test]
    fn other_encodings_are_named_and_not_guessed() {
        for (bytes, line) in [
            (&b"one\rcaf\xe9\n"[..], 2),
            (b"1\x002\x00", 1),
            (b"\x001\x002", 1),
            (b"\xff\xfe\0\0a\0\0\0", 1),
            (b"\xff\xfea\0b", 1),
            (b"\xff\xfe\0\xd8a\0", 1),
        ] {
            let file = saved(bytes);
            for error in [text(file.path(), SECRET).unwrap_err(), password(file.path()).unwrap_err()] {
                assert_eq!(error.kind(), ErrorKind::InvalidData);
                assert_eq!(error.to_string(), format!("is not UTF-8 in line {line}: save it as UTF-8"));
            }
        }
        assert_eq!(*lossy(b"caf\xe9;1\r\n").unwrap(), "caf\u{fffd};1\n");
        assert!(lossy(b"1\x002\x00").is_err());
        assert_eq!(*decoded("\u{fffd}".as_bytes()).unwrap(), "\u{fffd}");
    }

    #[test]
    fn a_file_beyond_its_limit_is_refused_even_if_it_never_ends() {
        let file = saved(&[b'a'; SECRET]);
        assert_eq!(password(file.path()).unwrap().len(), SECRET);
        file.as_file().set_len(SECRET as u64 + 1).unwrap();
        assert!(password(file.path()).unwrap_err().to_string().contains("larger than 64 KiB"));
        let endless = text(Path::new("/dev/zero"), CONFIGURATION).unwrap_err();
        assert!(endless.to_string().contains("larger than 1 MiB"), "{endless}");
    }

    #[test]
    fn the_manual_states_the_limits() {
        let page = include_str!("../../../docs/reference/api.md");
        for row in [
            format!("seed or share | {} KiB |", SECRET >> 10),
            format!("configuration | {} MiB |", CONFIGURATION >> 20),
            format!("certificates or a key | {} MiB |", PEM >> 20),
            format!("channel backup | {} MiB |", CHANNEL_BACKUP >> 20),
        ] {
            assert!(page.contains(&row), "{row}");
        }
    }
}
