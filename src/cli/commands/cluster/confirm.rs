//! Confirmation prompts.

use std::io::{self, IsTerminal, Write};

use crate::client::ClientError;

/// Asks for confirmation, unless `yes` is set.
pub(crate) fn confirm(question: &str, yes: bool) -> Result<(), ClientError> {
    let ask = |question: &str| {
        let mut out = io::stderr().lock();
        write!(out, "{question} [y/N] ").and_then(|()| out.flush())?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        Ok(answer)
    };
    check_consent(question, yes, io::stdin().is_terminal(), ask)
}

/// Prompting requires a terminal, so scripts have to pass `--yes`.
fn check_consent(
    question: &str,
    yes: bool,
    is_terminal: bool,
    ask: impl FnOnce(&str) -> io::Result<String>,
) -> Result<(), ClientError> {
    if yes {
        return Ok(());
    }
    if !is_terminal {
        return Err(ClientError::Usage(format!(
            "{question} Nothing was done, because there is no terminal to prompt on; use --yes to \
             confirm"
        )));
    }
    match ask(question) {
        Ok(answer) if ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str()) => Ok(()),
        Ok(_) => Err(ClientError::Refused("not confirmed, so nothing was done".into())),
        Err(error) => Err(ClientError::Refused(format!(
            "nothing was done, because the confirmation could not be read: {error}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_done_without_a_clear_yes() {
        let question = "Fail over?";
        let no_prompt = |_: &str| -> io::Result<String> { panic!("there must be no prompt") };
        assert_eq!(check_consent(question, true, false, no_prompt), Ok(()));
        let refused = check_consent(question, false, false, no_prompt).unwrap_err();
        assert!(refused.to_string().contains("--yes"), "{refused}");
        assert_eq!(refused.exit_code(), 2);
        for (answer, agreed) in [("y\n", true), ("YES\n", true), ("\n", false), ("no\n", false)] {
            let answered = check_consent(question, false, true, |_| Ok(answer.to_owned()));
            assert_eq!(answered.is_ok(), agreed, "{answer:?}");
        }
        let broken = check_consent(question, false, true, |_| Err(io::Error::other("closed")));
        assert!(broken.is_err());
    }
}
