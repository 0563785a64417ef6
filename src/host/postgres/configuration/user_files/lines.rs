//! Reads a user's configuration file and expands its includes. The result is self-contained, so it
//! can be used from any directory, even after the included files are gone. Validation is left to
//! PostgreSQL.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::postgres::configuration::instance::PostgresInstance;
use crate::postgres::configuration::settings;

use super::{BrokenFile, UserFile};

/// PostgreSQL's maximum nesting depth for includes.
const DEPTH_MAX: u8 = 10;

/// A line that is neither blank nor a comment.
#[derive(Debug)]
pub(crate) struct Line {
    pub(crate) text: String,
    /// The file name and line number, for messages.
    pub(crate) place: String,
}

#[derive(Clone, Copy)]
struct LineReader<'a> {
    instance: &'a PostgresInstance,
    file: UserFile,
    depth: u8,
}

pub(super) fn text(lines: &[Line]) -> String {
    lines.iter().map(|line| format!("{}\n", line.text)).collect()
}

pub(super) fn read(instance: &PostgresInstance, file: UserFile) -> Result<Vec<Line>, BrokenFile> {
    let mut lines = if file == UserFile::Hba { configured_rules(instance)? } else { Vec::new() };
    lines.extend(read_own(instance, file)?);
    Ok(lines)
}

/// Returns the access rules that are placed ahead of the rules in `pg_hba.conf`. PostgreSQL uses
/// the first match.
pub(super) fn configured_rules(instance: &PostgresInstance) -> Result<Vec<Line>, BrokenFile> {
    let reader = LineReader { instance, file: UserFile::Hba, depth: 0 };
    let mut lines = reader.expand(&instance.hba.join("\n"), "postgres.hba", &instance.data)?;
    let cluster_file = instance.cluster_hba_file();
    // Under `restrict_commands`, ignore the cluster's rules. An admin could otherwise add a rule to
    // log in as a superuser and run commands.
    if cluster_file.exists() && !instance.restrict_commands {
        let rules = instance.read_text(&cluster_file);
        let rules = rules.map_err(|why| reader.cannot_read(&cluster_file, "hba", &why))?;
        lines.extend(reader.expand(&rules, "cluster setting hba", &instance.home)?);
    }
    Ok(lines)
}

/// Reads the file in the data directory, without the [`configured_rules`].
pub(super) fn read_own(
    instance: &PostgresInstance,
    file: UserFile,
) -> Result<Vec<Line>, BrokenFile> {
    let path = instance.data.join(file.name());
    if !path.exists() && !matches!(file, UserFile::Parameters | UserFile::Hba) {
        return Ok(Vec::new());
    }
    let lines = LineReader { instance, file, depth: 0 }.read(&path, file.name())?;
    // An empty file can result from a write to a full disk. PostgreSQL itself would also reject it.
    if file == UserFile::Hba && lines.is_empty() {
        let place = path.display().to_string();
        return Err(BrokenFile { file, place, why: "the file contains no rules".into() });
    }
    Ok(lines)
}

impl LineReader<'_> {
    /// `place` identifies the line that refers to `path`, for error messages.
    fn read(self, path: &Path, place: &str) -> Result<Vec<Line>, BrokenFile> {
        let text = match self.depth {
            ..=DEPTH_MAX => fs::metadata(path).and_then(|_| self.instance.read_text(path)),
            _ => Err(io::Error::other("maximum include nesting depth exceeded")),
        };
        let text = text.map_err(|why| self.cannot_read(path, place, &why))?;
        let deeper = Self { depth: self.depth + 1, ..self };
        deeper.expand(&text, &path.to_string_lossy(), path.parent().unwrap_or(path))
    }

    fn expand(self, text: &str, name: &str, directory: &Path) -> Result<Vec<Line>, BrokenFile> {
        let mut lines = Vec::new();
        let mut numbered = text.lines().zip(1..);
        while let Some((first, number)) = numbered.next() {
            // This shortcut handles nearly all of a typical `postgresql.conf`.
            if first.is_empty()
                || (first.trim_ascii_start().starts_with('#') && !first.ends_with('\\'))
            {
                continue;
            }
            let mut text = first.to_owned();
            let place = format!("{name} line {number}");
            while !self.file.has_parameters() && text.ends_with('\\') {
                text.pop();
                text += numbered.next().map(|it| it.0).filter(|it| !it.is_empty()).unwrap_or(" ");
            }
            if let Some(paths) = self.included_by(&text, directory, &place)? {
                for path in paths.iter().filter(|path| !path.ends_with(settings::FILE)) {
                    lines.extend(self.read(path, &place)?);
                }
            } else if self.words(&text).next().is_some() || text.trim().starts_with(['=', ',']) {
                lines.push(Line { text: self.with_lists(text, directory, &place)?, place });
            }
        }
        Ok(lines)
    }

    /// Returns the files named by an include directive, or `None` if the line is not such a
    /// directive.
    fn included_by(
        self,
        line: &str,
        directory: &Path,
        place: &str,
    ) -> Result<Option<Vec<PathBuf>>, BrokenFile> {
        let [directive, name] = self.words(line).collect::<Vec<_>>()[..] else { return Ok(None) };
        let name = match self.file.has_parameters() {
            true => name.strip_prefix('\'').and_then(|name| name.strip_suffix('\'')),
            false => Some(name.trim_matches('"')),
        };
        let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(None) };
        let path = directory.join(name);
        Ok(Some(match directive.to_ascii_lowercase().as_str() {
            "include" => vec![path],
            "include_if_exists" => Vec::from_iter(path.exists().then_some(path)),
            "include_dir" => files_in(&path).map_err(|why| self.cannot_read(&path, place, &why))?,
            _ => return Ok(None),
        }))
    }

    /// Replaces each `@file` with the names listed in that file.
    fn with_lists(self, line: String, directory: &Path, place: &str) -> Result<String, BrokenFile> {
        if self.file.has_parameters() {
            return Ok(line);
        }
        let mut expanded = String::new();
        for (word, separator) in self.pieces(&line) {
            if let Some(name) = word.strip_prefix('@').filter(|name| !name.is_empty()) {
                let list = self.read(&directory.join(name.replace('"', "")), place)?;
                let names: Vec<_> = list.iter().flat_map(|line| self.words(&line.text)).collect();
                // An empty list could leave a dangling comma, which would merge two columns. In
                // that case, insert an empty name that never matches.
                let has_comma = separator == "," || expanded.trim_end().ends_with(',');
                expanded +=
                    &if names.is_empty() && has_comma { "\"\"".into() } else { names.join(",") };
            } else {
                expanded += word;
            }
            expanded += separator;
        }
        Ok(expanded)
    }

    fn words(self, line: &str) -> impl Iterator<Item = &str> {
        self.pieces(line).into_iter().map(|(word, _)| word).filter(|word| !word.is_empty())
    }

    /// Splits a line into (word, delimiter) pairs, ignoring any trailing comment. Words may be
    /// empty.
    fn pieces(self, line: &str) -> Vec<(&str, &str)> {
        let (quote, separator) = if self.file.has_parameters() { ('\'', '=') } else { ('"', ',') };
        let mut pieces = Vec::new();
        let mut start = 0;
        let mut end = line.len();
        let mut is_quoted = false;
        for (at, character) in line.char_indices() {
            is_quoted ^= character == quote;
            if !is_quoted && character == '#' {
                end = at;
                break;
            }
            if !is_quoted && [' ', '\t', '\r', separator].contains(&character) {
                pieces.push((&line[start..at], &line[at..=at]));
                start = at + 1;
            }
        }
        pieces.push((&line[start..end], ""));
        pieces
    }

    fn cannot_read(self, path: &Path, place: &str, why: &io::Error) -> BrokenFile {
        let why = format!("could not read {}: {why}", path.display());
        BrokenFile { file: self.file, place: place.into(), why }
    }
}

/// The files that `include_dir` reads, in the order in which PostgreSQL reads them.
fn files_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".conf") && !name.starts_with('.') && !entry.path().is_dir() {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}
