//! Giving up root, before the program touches anything that the configuration names.

use pg_replica_host::account::Account;
use rustix::process::{Resource, Rlimit, geteuid, setrlimit};

use super::{Config, ConfigError};

/// If this is root, becomes the account that runs the node. `owner` owns the configuration file.
///
/// The file names programs and an account. So only a file of root may choose the account. If
/// another user owns the file, the program becomes that user.
pub(super) fn give_up_root(config: &Config, owner: u32) -> Result<(), ConfigError> {
    if !geteuid().is_root() {
        return Ok(());
    }
    let error = |why: String| config.error("postgres.user", why);
    let name = if owner == 0 { config.user.clone() } else { owner.to_string() };
    let Some(account) = Account::named(&name).filter(|account| account.user != 0) else {
        return Err(error(format!(
            "pg_replica does not run as root, and there is no other user `{name}`; create that \
             user, or name another one in a file that belongs to root"
        )));
    };
    // For the guard. It works without, and says so.
    let _ = setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None });
    account.assume().map_err(|why| error(format!("cannot become the user `{name}`: {why}")))
}
