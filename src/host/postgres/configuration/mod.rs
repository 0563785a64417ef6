//! How PostgreSQL is configured: what the node's own configuration says about it, and the files
//! that the node writes for the server.

pub(super) mod conninfo;
pub(super) mod distrust;
pub(super) mod hba;
pub(super) mod installation;
pub(super) mod instance;
pub(super) mod names;
pub(super) mod parameters;
pub(super) mod settings;
pub(super) mod sync_standby_names;
pub(super) mod tls;
pub(super) mod user_files;
