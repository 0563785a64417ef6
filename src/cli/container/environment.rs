//! Reads the container's environment variables. Values can also come from files: for example,
//! `POSTGRES_PASSWORD_FILE` keeps the password out of the environment.

use std::collections::BTreeMap;
use std::fs;

use pg_replica_host::account::SECRET_VARIABLES;

use super::CliError;

#[derive(Clone, Debug, Default)]
pub(super) struct Environment(BTreeMap<String, String>);

impl Environment {
    pub(super) fn of_process() -> Self {
        let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        Self(std::env::vars_os().filter_map(text).collect())
    }

    /// Returns the value of `NAME`, or the contents of the file given by `NAME_FILE`. Empty
    /// variables are treated as unset, because Compose expands undefined variables to empty
    /// strings.
    pub(super) fn text(&self, name: &str) -> Result<Option<String>, CliError> {
        let given = |name: &str| self.0.get(name).filter(|value| !value.is_empty());
        let with_file = format!("{name}_FILE");
        match (given(name), given(&with_file)) {
            (Some(_), Some(_)) => {
                Err(CliError::usage(format!("{name} and {with_file} are both set; remove one")))
            }
            (value, None) => Ok(value.cloned()),
            (None, Some(file)) => {
                let text = fs::read_to_string(file).map_err(|why| {
                    CliError::usage(format!("could not read {with_file}={file}: {why}"))
                })?;
                let text = text.trim_end_matches(['\r', '\n']);
                if text.is_empty() {
                    return Err(CliError::usage(format!("{with_file}={file} is an empty file")));
                }
                Ok(Some(text.to_owned()))
            }
        }
    }

    /// Reads the secrets supplied through `_FILE` variables.
    pub(super) fn secrets_in_files(&self) -> Result<Vec<(&'static str, String)>, CliError> {
        let in_files = SECRET_VARIABLES
            .into_iter()
            .filter(|name| self.0.contains_key(&format!("{name}_FILE")));
        let read = |name| Ok(self.text(name)?.map(|value| (name, value)));
        in_files.map(read).filter_map(Result::transpose).collect()
    }

    pub(super) fn text_or(&self, name: &str, default: &str) -> Result<String, CliError> {
        Ok(self.text(name)?.unwrap_or_else(|| default.to_owned()))
    }

    /// Reads a mandatory variable. If it is unset, the error includes `hint`.
    pub(super) fn required(&self, name: &str, hint: &str) -> Result<String, CliError> {
        self.text(name)?.ok_or_else(|| CliError::usage(format!("{name} is missing; {hint}")))
    }

    /// Reads a Boolean variable, which is false if it is unset.
    pub(super) fn is_true(&self, name: &str) -> Result<bool, CliError> {
        match self.text_or(name, "false")?.to_lowercase().as_str() {
            "true" => Ok(true),
            "false" => Ok(false),
            other => Err(CliError::usage(format!("{name}={other} is invalid; use true or false"))),
        }
    }

    #[cfg(test)]
    pub(super) fn with(variables: &[(&str, &str)]) -> Self {
        let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        Self(variables.iter().map(pair).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boolean_is_true_or_false_and_nothing_else() {
        let is_true = |value| Environment::with(&[("X", value)]).is_true("X").ok();
        assert_eq!(
            ["TRUE", "false", "", "1"].map(is_true),
            [Some(true), Some(false), Some(false), None]
        );
    }

    #[test]
    fn a_variable_or_a_file_has_the_value_but_not_both() {
        let file = std::env::temp_dir().join(format!("pg_replica-secret-{}", std::process::id()));
        fs::write(&file, "from a file\n").unwrap();
        let path = file.display().to_string();
        let text = |variables: &[(&str, &str)]| {
            Environment::with(variables).text("X").map_err(|error| error.message)
        };
        assert_eq!(text(&[("X", "direct"), ("X_FILE", "")]), Ok(Some("direct".into())));
        assert_eq!(text(&[("X", ""), ("X_FILE", &path)]), Ok(Some("from a file".into())));
        assert_eq!(text(&[("X", "")]), Ok(None));
        assert!(text(&[("X", "a"), ("X_FILE", &path)]).unwrap_err().contains("remove one"));
        fs::write(&file, "\n").unwrap();
        assert!(text(&[("X_FILE", &path)]).unwrap_err().contains("empty file"));
        fs::remove_file(&file).unwrap();
        assert!(text(&[("X_FILE", &path)]).unwrap_err().contains("could not read"));
    }
}
