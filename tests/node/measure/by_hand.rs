//! Three PostgreSQL servers without `pg_replica`: the baseline for its overhead.
//!
//! Like a managed cluster, they use TLS, checksums and `ANY 1` synchronous replication.

use std::fs;

use harness::{Cluster, LIMIT, give_to_nodes, within};

const PRIMARY: usize = 1;

pub(super) struct ByHand {
    pub(super) cluster: Cluster,
    settings: String,
}

impl ByHand {
    /// Starts the servers, with the certificate of a managed cluster.
    pub(super) fn like(managed: &Cluster) -> Option<Self> {
        let cluster = Cluster::builder().on_disk().build()?;
        let certificate = cluster.directory.path("server.pem");
        fs::copy(managed.path(1, "state/home/tls/server.pem"), &certificate).expect("n1 has it");
        give_to_nodes(certificate.as_ref());
        let settings = format!(
            "listen_addresses = '127.0.0.1'\nunix_socket_directories = ''\nssl = on\n\
             ssl_cert_file = '{certificate}'\nssl_key_file = '{certificate}'\n\
             synchronous_standby_names = 'ANY 1 (*)'\nwal_keep_size = 1GB\n\
             wal_retrieve_retry_interval = 20ms\n"
        );
        let data = cluster.data_dir(1);
        cluster.run_tool("initdb", &["-D", &data, "-U", "postgres", "--data-checksums", "-N"]);
        let rules = "host all,replication postgres all trust\nhost app app all scram-sha-256\n";
        fs::write(format!("{data}/pg_hba.conf"), rules).expect("initdb has created it");

        let mut servers = Self { cluster, settings };
        servers.start_server(1);
        servers.cluster.await_psql(1, "select 1", "1");
        servers.copy_primary_to(2);
        servers.copy_primary_to(3);
        servers.await_streaming();
        servers.cluster.psql(1, "create role app login password 'app'");
        servers.cluster.psql(1, "create database app owner app");
        Some(servers)
    }

    pub(super) fn start(&mut self) {
        (1..=3).for_each(|host| self.start_server(host));
        self.await_streaming();
    }

    fn copy_primary_to(&mut self, host: usize) {
        let source = self.cluster.superuser_url(PRIMARY, "postgres");
        let data = self.cluster.data_dir(host);
        self.cluster.run_tool("pg_basebackup", &["-d", &source, "-D", &data, "-RN", "-c", "fast"]);
        self.start_server(host);
    }

    fn start_server(&mut self, host: usize) {
        self.configure(host);
        let server = self.cluster.tool("postgres", &["-D", &self.cluster.data_dir(host)]);
        self.cluster.spawn(host, server);
    }

    fn configure(&self, host: usize) {
        let port = self.cluster.hosts[host].postgres.port();
        let upstream = self.cluster.superuser_url(PRIMARY, "postgres");
        let text = format!(
            "{}port = {port}\nprimary_conninfo = '{upstream}?sslmode=require'\n",
            self.settings
        );
        fs::write(self.file(host, "postgresql.auto.conf"), text).expect("the file is writable");
    }

    fn await_streaming(&self) {
        const STREAMING: &str =
            "select count(*) from pg_stat_replication where state = 'streaming'";
        within(LIMIT, "both standbys stream", || {
            self.cluster.try_psql(PRIMARY, STREAMING).as_deref() == Ok("2")
        });
    }

    fn file(&self, host: usize, name: &str) -> String {
        format!("{}/{name}", self.cluster.data_dir(host))
    }
}
