//! Reads and checks a chosen password.

use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal as _, Read};
use std::path::Path;

/// The most bytes in a chosen password.
pub const PASSWORD_BYTES_MAX: usize = 1024;
/// The longest password in UTF-16, with its byte order mark and line ending.
const FILE_BYTES_MAX: usize = 2 * (PASSWORD_BYTES_MAX + 3);

/// Reads a password from a file, without its byte order mark and final line ending. `-` is standard input, and on a
/// terminal the password is asked for twice, without echo.
///
/// # Errors
/// The problem and its remedy. It does not name the path, which may be a password that was given by mistake.
pub fn read_file(path: &Path) -> Result<String, String> {
    if path != Path::new("-") {
        read(File::open(path).map_err(explain)?)
    } else if io::stdin().is_terminal() {
        prompt()
    } else {
        read(io::stdin())
    }
}

/// Refuses a password that clients would probably not send as it was given.
///
/// # Errors
/// The problem and its remedy.
pub fn check(password: &str) -> Result<(), String> {
    let problem = if password.trim().is_empty() {
        "the password is empty: choose one, for example with `openssl rand -hex 32`"
    } else if password.len() > PASSWORD_BYTES_MAX {
        return Err(too_long());
    } else if password.contains(['\n', '\r']) {
        "the password has more than one line: keep only the line with the password"
    } else if password.trim() != password {
        "the password begins or ends with white space: remove that"
    } else if password.contains(|c: char| c.is_control() || matches!(c, '\u{feff}' | '\u{200b}')) {
        "the password has a control character or an invisible one: retype it"
    } else {
        return Ok(());
    };
    Err(problem.to_owned())
}

fn too_long() -> String {
    format!(
        "the password exceeds {PASSWORD_BYTES_MAX} bytes: give only the password, or choose a shorter one"
    )
}

fn explain(error: io::Error) -> String {
    match error.kind() {
        ErrorKind::NotFound => "no such file: give the path of a file that holds the password".to_owned(),
        ErrorKind::IsADirectory => "this is a directory: give the file that holds the password".to_owned(),
        ErrorKind::PermissionDenied => {
            "permission denied: let this user or its group read the file".to_owned()
        }
        _ => format!("cannot read the password: {error}"),
    }
}

fn prompt() -> Result<String, String> {
    let password = rpassword::prompt_password("Password: ").map_err(explain)?;
    check(&password)?;
    if rpassword::prompt_password("Repeat it: ").map_err(explain)? != password {
        return Err("the two passwords differ: try again".to_owned());
    }
    Ok(password)
}

fn read(source: impl Read) -> Result<String, String> {
    let mut bytes = Vec::new();
    source.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(explain)?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(too_long());
    }
    let text =
        haystack_input::text::decode(&bytes).map_err(|_| "the password is not text: save it as UTF-8")?;
    let line = text.strip_suffix('\n').unwrap_or(&text);
    let password = line.strip_suffix('\r').unwrap_or(line);
    check(password).map(|()| password.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_and_line_ending_are_not_part_of_the_password() {
        for password in ["p\u{e4}ss \"w\" #$:", &"x".repeat(PASSWORD_BYTES_MAX)] {
            let windows = format!("\u{feff}{password}\r\n");
            for file in [
                password.into(),
                format!("{password}\n").into_bytes(),
                windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
                windows.into_bytes(),
            ] {
                assert_eq!(read(&file[..]).as_deref(), Ok(password));
            }
        }
    }

    #[test]
    fn doubtful_file_is_refused_without_repeating_it() {
        for (file, problem) in [
            (&b""[..], "empty"),
            (b"\xef\xbb\xbf\r\n", "empty"),
            (b"web\nhunter2\n", "more than one line"),
            (b"hunter2\n\n", "more than one line"),
            (b"hunter2 \r\n", "white space"),
            (b"hunter2\x1a", "control character"),
            (b"hunter2\xe4", "UTF-8"),
            (b"h\0u\0", "UTF-8"),
            (&[b'x'; PASSWORD_BYTES_MAX + 1], "exceeds 1024 bytes"),
        ] {
            let error = read(file).unwrap_err();
            assert!(error.contains(problem) && !error.contains("hunter2"), "{file:?}: {error}");
        }
        assert_eq!(read(io::repeat(b'x')), Err(too_long()));
    }
}
