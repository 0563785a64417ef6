//! The HTTP server that hosts `api`, and the HTTP client used by the CLI. `api` itself opens no
//! sockets.

mod client;
mod server;
#[cfg(test)]
mod tests;
mod timer;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub use client::{HttpConnection, HttpError, HttpRequest, HttpResponse};
pub use server::{CONNECTIONS_MAX, serve};

/// Maximum size of a token file, in bytes.
const TOKEN_MAX: u64 = 4_096;

/// Reads an API token from a file. Fails if other users can read the file.
pub fn read_token(path: &Path) -> io::Result<String> {
    let token_error = |why: String| io::Error::other(format!("{}: {why}", path.display()));
    let metadata = fs::metadata(path).map_err(|error| token_error(error.to_string()))?;
    if metadata.mode() & 0o077 != 0 {
        let mode = metadata.mode() & 0o777;
        return Err(token_error(format!(
            "other users can read this file (mode {mode:o}); run `chmod 600` on it"
        )));
    }
    if metadata.len() > TOKEN_MAX {
        return Err(token_error(format!("not a valid token: longer than {TOKEN_MAX} bytes")));
    }
    let text = fs::read_to_string(path).map_err(|error| token_error(error.to_string()))?;
    let token = text.trim();
    if token.is_empty() || token.contains(char::is_whitespace) {
        return Err(token_error("not a valid token: expected one line without spaces".into()));
    }
    Ok(token.to_owned())
}
