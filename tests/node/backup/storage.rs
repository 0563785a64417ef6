//! Storage for the test repositories, with fault injection.

use std::fs;
use std::path::Path;
use std::process::Command;

use harness::lab::{DiskSpeed, OPERATOR_ADDRESS};
use harness::{Background, Cluster, LIMIT, eventually, exits_with, outcome, within};
use rustix::process::Signal;
use serde_json::Value;

use super::proxy::Proxy;

/// The port behind the proxy.
const S3_PORT: u16 = 8443;

const IDENTITIES: &str = r#"{"identities": [{"name": "test",
    "credentials": [{"accessKey": "KEY", "secretKey": "SECRET"}],
    "actions": ["Admin", "Read", "Write", "List"]}]}"#;

pub(super) struct Storage {
    /// The settings `backup.*` that lead to the repository.
    pub(super) settings: Vec<(&'static str, String)>,
    /// A file with these settings, for `restore --from`.
    pub(super) file: String,
    /// The repository's directory, or its URL at the S3 server's own file interface.
    root: String,
    s3: Option<S3Server>,
}

struct S3Server {
    process: Background,
    proxy: Proxy,
    /// SeaweedFS connects its parts through sockets with fixed names in `/tmp`, so two servers
    /// would mix up their data even in separate network namespaces.
    _lock: fs::File,
}

impl Storage {
    pub(super) fn on_shared_disk(cluster: &Cluster) -> Self {
        let root = cluster.directory.path("shared");
        Self::new(cluster, vec![("repository", root.clone())], root, None)
    }

    /// Starts a real S3 server, SeaweedFS, on the clients' host.
    pub(super) fn on_s3(cluster: &Cluster, seaweedfs: &Path) -> Self {
        let (server, settings) = start_s3(cluster, seaweedfs);
        let root = format!("http://{OPERATOR_ADDRESS}:8888/buckets/backups/shop");
        Self::new(cluster, settings, root, Some(server))
    }

    fn new(
        cluster: &Cluster,
        settings: Vec<(&'static str, String)>,
        root: String,
        s3: Option<S3Server>,
    ) -> Self {
        let mut storage = Self { settings, file: cluster.directory.path("backup.toml"), root, s3 };
        // Compression takes most of the time of these tests.
        storage.set(cluster, "compress_level", "1");
        storage
    }

    /// An empty value removes the setting.
    pub(super) fn set(&mut self, cluster: &Cluster, name: &'static str, value: &str) {
        self.settings.retain(|(other, _)| *other != name);
        self.settings.extend((!value.is_empty()).then(|| (name, value.to_owned())));
        self.write_file(cluster);
    }

    fn write_file(&self, cluster: &Cluster) {
        let lines = self.settings.iter().map(|(key, value)| format!("backup.{key} = '{value}'\n"));
        cluster.directory.write("backup.toml", &lines.collect::<String>());
    }

    pub(super) fn is_s3(&self) -> bool {
        self.s3.is_some()
    }

    /// The paths of all files that contain this text, relative to the repository, in order.
    pub(super) fn find(&self, part: &str) -> Vec<String> {
        let mut files = Vec::new();
        if self.is_s3() {
            self.list_on_s3("", &mut files);
        } else {
            let mut find = Command::new("find");
            let found = harness::printed(find.args([&self.root, "-type", "f", "-printf", "/%P\n"]));
            files.extend(found.lines().filter(|it| it.starts_with('/')).map(str::to_owned));
        }
        files.retain(|path| path.contains(part));
        files.sort();
        files
    }

    fn list_on_s3(&self, directory: &str, files: &mut Vec<String>) {
        const IS_DIRECTORY: u64 = 1 << 31;
        let options = ["--header", "Accept: application/json"];
        let page = self.request(&format!("{directory}/?limit=10000"), &options).unwrap_or_default();
        let page: Value = serde_json::from_str(&page).unwrap_or_default();
        for entry in page["Entries"].as_array().into_iter().flatten() {
            let name = entry["FullPath"].as_str().unwrap().rsplit('/').next().unwrap();
            let path = format!("{directory}/{name}");
            match entry["Mode"].as_u64().unwrap() & IS_DIRECTORY {
                0 => files.push(path),
                _ => self.list_on_s3(&path, files),
            }
        }
    }

    fn request(&self, path: &str, options: &[&str]) -> Result<String, String> {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--fail", "--noproxy", "*"]).args(options);
        outcome(curl.arg(format!("{}{path}", self.root)))
    }

    /// The content of a file, as far as it is text.
    pub(super) fn read(&self, path: &str) -> String {
        if self.is_s3() {
            return self.request(path, &[]).unwrap_or_default();
        }
        String::from_utf8_lossy(&fs::read(format!("{}{path}", self.root)).unwrap_or_default())
            .into()
    }

    pub(super) fn delete(&self, path: &str) {
        if self.is_s3() {
            self.request(path, &["--request", "DELETE"]).unwrap();
        } else {
            fs::remove_file(format!("{}{path}", self.root)).unwrap();
        }
    }

    /// Replaces the content of a file with nonsense.
    pub(super) fn damage(&self, path: &str) {
        if self.is_s3() {
            self.request(path, &["--request", "PUT", "--data-binary", "nonsense"]).unwrap();
        } else {
            fs::write(format!("{}{path}", self.root), "nonsense").unwrap();
        }
    }

    /// On S3, makes connections break and slow down at random.
    pub(super) fn set_unreliable(&self, is_on: bool) {
        self.s3.iter().for_each(|server| server.proxy.set_unreliable(is_on));
    }

    /// Makes writes wait, and on S3 also reads.
    pub(super) fn set_stalled(&mut self, cluster: &mut Cluster, is_stalled: bool) {
        match &mut self.s3 {
            Some(server) => {
                server.process.signal(if is_stalled { Signal::STOP } else { Signal::CONT })
            }
            None => {
                let speed = if is_stalled { DiskSpeed::Stalled } else { DiskSpeed::Normal };
                cluster.shared_disk().set_speed(speed).unwrap();
            }
        }
    }
}

/// Returns the server, which has the bucket `backups`, and the settings that lead to it.
fn start_s3(cluster: &Cluster, seaweedfs: &Path) -> (S3Server, Vec<(&'static str, String)>) {
    let lock = fs::File::open(seaweedfs).unwrap();
    lock.lock().unwrap();

    let address = OPERATOR_ADDRESS.to_string();
    let key = cluster.directory.path("s3.key");
    let certificate = cluster.directory.path("s3.crt");
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split(' '));
    openssl.args(["-subj", &format!("/CN={address}"), "-keyout", &key, "-out", &certificate]);
    exits_with(0, &mut openssl);

    let mut weed = Command::new(seaweedfs.join("weed"));
    weed.args(["server", "-ip", &address, "-dir", &cluster.directory.create("s3")]);
    weed.args(["-volume.max", "100", "-s3", "-s3.port.https", &S3_PORT.to_string()]);
    weed.args(["-s3.config", &cluster.directory.write("s3.json", IDENTITIES)]);
    weed.args(["-s3.cert.file", &certificate, "-s3.key.file", &key]);
    weed.env("TMPDIR", cluster.directory.create("s3-logs"));
    let proxy = Proxy::start((OPERATOR_ADDRESS, 443).into(), (OPERATOR_ADDRESS, S3_PORT).into());
    let server = S3Server { process: cluster.background("s3", &mut weed), proxy, _lock: lock };
    let mut create_bucket = Command::new("curl");
    create_bucket.args(["--fail", "--noproxy", "*", "--request", "POST"]);
    create_bucket.arg(format!("http://{address}:8888/buckets/backups/"));
    eventually(LIMIT, "S3 has a bucket", || outcome(&mut create_bucket));
    // One of the first two uploads waits 20 s for new volumes, and pgBackRest would time out.
    let mut upload = Command::new("curl");
    upload.args(["--fail", "--noproxy", "*", "--upload-file", &certificate]);
    upload.args(["--aws-sigv4", "aws:amz:eu-central-1:s3", "--user", "KEY:SECRET"]);
    upload.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
    upload.arg(format!("http://{address}:8333/backups/first"));
    for _ in 0..2 {
        eventually(LIMIT, "S3 stores an object", || outcome(&mut upload));
    }
    within(LIMIT, "S3 is listening", || std::net::TcpStream::connect((&*address, S3_PORT)).is_ok());

    let settings = vec![
        ("repository", "s3://backups/shop".into()),
        ("s3_endpoint", address),
        ("s3_region", "eu-central-1".into()),
        ("s3_uri_style", "path".into()),
        ("s3_key", "KEY".into()),
        ("s3_key_secret", "SECRET".into()),
        ("storage_ca_file", certificate),
    ];
    (server, settings)
}
