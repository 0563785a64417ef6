//! PostgreSQL's configuration: the instance's local settings, and the files that the node generates
//! for the server.

pub(super) mod conninfo;
pub(super) mod hba;
pub(super) mod installation;
pub(super) mod instance;
pub(super) mod names;
pub(super) mod parameters;
pub(super) mod revocation;
pub(super) mod settings;
pub(super) mod sync_standby_names;
pub(super) mod tls;
pub(super) mod user_files;
