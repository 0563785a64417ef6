//! An HTTP API client that tries each configured member in turn.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pg_replica_host::postgres::ServerTls;
use pg_replica_host::{OsClock, OsEntropy};
use pg_replica_node::api::procedures::{Operator, ProcedureError};
use pg_replica_node::api::requests::{ApiRequest, is_final_refusal, request_end};
use pg_replica_node::api::{RequestEnd, Status};
use pg_replica_node::env::{Clock, Entropy};
use pg_replica_node::http::{HttpError, HttpRequest, HttpResponse, read_token};
use pg_replica_node::net::{Pem, TlsError, client_config_for_any_member};
use pg_replica_protocol::health::Verdict;
use pg_replica_protocol::ids::CommandId;
use pg_replica_protocol::ids::Moment;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio_rustls::TlsConnector;

use crate::config::{API_PORT, FILE_VARIABLE, FILES, Overrides, TlsFiles, file_beside_data, read};
use crate::screen::{print_error, print_json, print_line};

/// The timeout for GET requests.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for the `/liveness` probe that is used to skip unresponsive members.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for requests that change the cluster. It is longer than the server's own timeout, so
/// that the client does not give up before the server responds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(65);

/// Connection options shared by all subcommands that use the HTTP API.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Connection")]
pub struct ApiArgs {
    /// Address of a member's HTTP API; use `https://` for TLS. If you list several addresses,
    /// separated by commas, they are tried in turn [default: the members in this host's
    /// configuration file].
    #[arg(
        long,
        global = true,
        value_name = "[https://]HOST:PORT",
        env = "PG_REPLICA_API",
        hide_env_values = true,
        value_delimiter = ','
    )]
    pub api: Vec<String>,
    /// File containing an API token (mode 0600). Commands that change the cluster require a token
    /// or a client certificate.
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(env = "PG_REPLICA_API_TOKEN_FILE", hide_env_values = true)]
    pub token_file: Option<PathBuf>,
    /// The cluster's CA certificate (ca.crt), required for `https://`.
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(env = "PG_REPLICA_API_CA", hide_env_values = true)]
    pub ca: Option<PathBuf>,
    /// Client certificate, such as admin.crt. If a token is also given, the token takes precedence.
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(env = "PG_REPLICA_API_CERT", hide_env_values = true)]
    pub cert: Option<PathBuf>,
    /// Private key for the client certificate (admin.key).
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(env = "PG_REPLICA_API_KEY", hide_env_values = true)]
    pub key: Option<PathBuf>,
    /// Print the output as JSON.
    #[arg(long, global = true, help_heading = None::<&str>)]
    pub json: bool,
}

impl ApiArgs {
    /// Fills in defaults from this host's configuration file. The addresses default to those of all
    /// members, with the local member first. The local member's certificate is used if the current
    /// user can read its private key.
    fn on_this_host(&self) -> Self {
        let mut args = self.clone();
        args.api = vec![format!("127.0.0.1:{API_PORT}")];
        let variable = std::env::var_os(FILE_VARIABLE).map(PathBuf::from);
        let file = variable.or_else(file_beside_data).unwrap_or_else(|| FILES[1].into());
        let Ok(text) = std::fs::read_to_string(&file) else { return args };
        let config = read(&file.display().to_string(), &text, &Overrides::default());
        let Ok(config) = config else { return args };
        args.api = config.api_urls();
        // A certificate derived from a secret has no file of its own, so use the copy that was
        // written for PostgreSQL.
        let [ca, own, _] = ServerTls::files(&config.home_dir());
        let tls = config.tls_files().unwrap_or(TlsFiles { ca, cert: own.clone(), key: own });
        let is_readable = |file: &PathBuf| std::fs::File::open(file).is_ok();
        if args.cert.is_none() && is_readable(&tls.key) {
            args.cert = Some(tls.cert);
            args.key = Some(tls.key);
        }
        args.ca = args.ca.or(Some(tls.ca).filter(is_readable));
        let has_credential = args.cert.is_some() || args.token_file.is_some();
        for url in &mut args.api {
            if args.ca.is_some() && (args.cert.is_some() || !config.tls.allow_cleartext) {
                *url = url.replace("http://", "https://");
            } else if !has_credential {
                *url = url.replace("https://", "http://");
            }
        }
        args
    }
}

/// Why a subcommand failed.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum ClientError {
    /// The cluster refused the request, or the operator did not confirm it.
    Refused(String),
    /// The request requires confirmation from the operator.
    Unconfirmed(String),
    /// The arguments are invalid.
    Usage(String),
    /// The request was sent, but its outcome is unknown.
    Unknown(String),
    /// No member responded.
    Unreachable(String),
    /// `status --check` has already printed this verdict, so only the exit code matters.
    #[display("")]
    Unhealthy(Verdict),
}

impl std::error::Error for ClientError {}

impl From<ProcedureError> for ClientError {
    fn from(error: ProcedureError) -> Self {
        match error {
            ProcedureError::UnknownMember(_) => Self::Usage(error.to_string()),
            ProcedureError::Refused(why) => Self::Refused(why),
        }
    }
}

impl ClientError {
    /// The exit code for this error.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Refused(_) | Self::Unconfirmed(_) => 1,
            Self::Usage(_) => 2,
            Self::Unknown(_) => 3,
            Self::Unreachable(_) => 4,
            // These follow the Nagios plugin convention.
            Self::Unhealthy(verdict) => match verdict {
                Verdict::Ok => 0,
                Verdict::Degraded => 1,
                Verdict::NoWrites => 2,
                Verdict::Unknown => 3,
            },
        }
    }
}

/// Sends API requests to the first member that can handle them.
#[derive(Clone)]
pub struct ApiClient {
    endpoints: Vec<Endpoint>,
    args: ApiArgs,
    /// The `user@host` that is recorded in the event log.
    sender: String,
    /// The CAs, certificate and key to use instead of the files in `args`.
    in_memory: Option<[Pem; 3]>,
    redact: bool,
}

/// One member's API address.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Endpoint {
    address: String,
    tls: bool,
}

impl Operator for ApiClient {
    type Error = ClientError;

    async fn status(&self) -> Result<Status, ClientError> {
        Self::status(self).await
    }

    async fn request(&self, request: ApiRequest) -> Result<(), ClientError> {
        Self::request(self, request).await
    }

    fn now(&self) -> Moment {
        OsClock.now()
    }

    async fn pause(&self, span: Duration) {
        OsClock.sleep_until(OsClock.now() + span).await;
    }

    fn note_wait(&self, why: &str) {
        print_error(&format!("waiting: {why}"));
    }
}

impl ApiClient {
    /// Creates a client. Without `--api`, the addresses and credentials come from the local
    /// configuration.
    #[must_use]
    pub fn new(args: &ApiArgs) -> Self {
        let has_no_member = args.api.is_empty() && file_beside_data().is_none();
        if has_no_member && let Some((api, pem)) = crate::container::access_by_secret() {
            return Self { args: args.clone(), ..Self::with_certificate(api, pem) };
        }
        let args = &if args.api.is_empty() { args.on_this_host() } else { args.clone() };
        let endpoints = args.api.iter().map(|address| endpoint(address)).collect();
        Self { endpoints, args: args.clone(), sender: sender(), in_memory: None, redact: false }
    }

    /// Creates a client that authenticates with an in-memory certificate.
    pub(crate) fn with_certificate(api: Vec<String>, pem: [Pem; 3]) -> Self {
        Self { in_memory: Some(pem), ..Self::new(&ApiArgs { api, ..ApiArgs::default() }) }
    }

    /// Forces TLS, even for addresses without `https://`.
    pub(crate) fn requiring_tls(mut self) -> Self {
        self.endpoints.iter_mut().for_each(|endpoint| endpoint.tls = true);
        self
    }

    /// Returns a client that asks the server to redact private text. This is meant for commands
    /// whose output usually ends up in a log.
    pub(crate) fn redacting(&self) -> Self {
        Self { redact: true, ..self.clone() }
    }

    /// Requests `/liveness` from `url` in order to inspect the server's certificate. No token is
    /// sent.
    pub(crate) async fn probe(&self, url: &str) -> Result<HttpResponse, ClientError> {
        let tls = self.tls()?;
        let address = endpoint(url).address;
        let response = HttpRequest::get("/liveness").send(&address, tls.as_ref(), PAGE_TIMEOUT);
        response.await.map_err(|why| ClientError::Unreachable(why.to_string()))
    }

    /// Whether `--json` was given.
    #[must_use]
    pub fn json(&self) -> bool {
        self.args.json
    }

    /// Prints `json` if `--json` was given, and `text` otherwise.
    pub(crate) fn print(&self, json: &Value, text: &str) {
        if self.args.json { print_json(json) } else { print_line(text) }
    }

    /// Prints the response to a request.
    pub(crate) fn print_outcome(&self, response: &Value) {
        let message = response["message"].as_str().filter(|text| !text.is_empty());
        self.print(response, message.unwrap_or("done"));
    }

    /// Sends a request and prints its outcome.
    pub(crate) async fn request(&self, request: impl Into<ApiRequest>) -> Result<(), ClientError> {
        self.send_request(request).await.map(|response| self.print_outcome(&response))
    }

    /// Fetches a resource and prints it as JSON or text.
    pub(crate) async fn show<T: DeserializeOwned>(
        &self,
        path: &str,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), ClientError> {
        if self.args.json {
            self.get(path).await.map(|page| print_json(&page))
        } else {
            self.get(path).await.map(|page| print_line(&text(&page)))
        }
    }

    pub(crate) async fn status(&self) -> Result<Status, ClientError> {
        self.get("/status").await
    }

    /// Fetches a resource from the first member that is in contact with the Raft leader. If there
    /// is no such member, falls back to a possibly stale response from an isolated member.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        let token = self.token()?;
        let tls = self.tls()?;
        // Listing backups can be slow, because the server has to query the repository.
        let limit = if path == "/backups" { REQUEST_TIMEOUT } else { PAGE_TIMEOUT };
        let mut errors = Vec::new();
        let mut isolated = None;
        for endpoint in &self.endpoints {
            let address = &endpoint.address;
            let request = HttpRequest {
                token: token.as_deref(),
                redact: self.redact,
                ..HttpRequest::get(path)
            };
            match self.send(endpoint, tls.as_ref(), request, limit).await {
                Ok(response) if response.status == 200 => {
                    let page: Value = parsed(address, serde_json::from_slice(&response.body))?;
                    if !is_isolated(&page) {
                        return parsed(address, serde_json::from_value(page));
                    }
                    // Among isolated members, prefer one that still sees evidence of a primary.
                    let is_cut_off = |page: &Value| page["verdict"] == "NO WRITES";
                    let knows_more = !is_cut_off(&page) && page["primary"].is_string();
                    if isolated.as_ref().is_none_or(|(_, first)| is_cut_off(first) && knows_more) {
                        isolated = Some((address, page));
                    }
                }
                // This member cannot serve the request right now, but another one might.
                Ok(response) if [409, 503].contains(&response.status) => {
                    errors.push(refusal(address, response.status, &response.body).to_string());
                }
                Ok(response) if isolated.is_none() => {
                    return Err(refusal(address, response.status, &response.body));
                }
                Ok(_) => {}
                Err(HttpError::NotSent(why) | HttpError::NoAnswer(why)) => errors.push(why),
            }
        }
        let (address, page) = isolated.ok_or_else(|| no_response(&errors))?;
        parsed(address, serde_json::from_value(page))
    }

    /// Sends a request to each member in turn until one of them returns the outcome.
    ///
    /// Every attempt uses the same request ID, so the request is executed at most once. Requests
    /// that bypass Raft are not deduplicated, so they are retried only when it is certain that they
    /// were not delivered.
    pub async fn send_request(&self, request: impl Into<ApiRequest>) -> Result<Value, ClientError> {
        let request = request.into();
        let token = self.token()?;
        let tls = self.tls()?;
        let id = CommandId::fresh(OsClock.wall_ms(), OsEntropy.next_u64());
        let mut unknown = None;
        loop {
            match self.send_once(&request, id, unknown, tls.as_ref(), token.as_deref()).await {
                // Keep waiting, because the checkpoint at the start of a switchover can take
                // minutes.
                Err(error @ ClientError::Unknown(_))
                    if request.may_repeat && self.has_switchover().await =>
                {
                    unknown = Some(error);
                }
                result => return result,
            }
        }
    }

    /// Whether a switchover or failover is in progress.
    async fn has_switchover(&self) -> bool {
        self.status().await.is_ok_and(|status| status.switchover.is_some())
    }

    /// Makes one pass over the members, stopping at the first definite outcome. `unknown` is the
    /// error from an earlier attempt that may have been executed.
    async fn send_once(
        &self,
        request: &ApiRequest,
        id: CommandId,
        mut unknown: Option<ClientError>,
        tls: Option<&TlsConnector>,
        token: Option<&str>,
    ) -> Result<Value, ClientError> {
        let mut errors = Vec::new();
        let mut not_accepted = None;
        for endpoint in &self.endpoints {
            let address = &endpoint.address;
            let http = HttpRequest {
                method: request.method.clone(),
                path: &request.path,
                token,
                from: Some(&self.sender),
                redact: self.redact,
                body: request.body(id),
            };
            match self.send(endpoint, tls, http, REQUEST_TIMEOUT).await {
                Ok(HttpResponse { status, body, .. }) => match request_end(status, &body) {
                    RequestEnd::Done(_) | RequestEnd::InProgress => {
                        return Ok(serde_json::from_slice(&body).unwrap_or_default());
                    }
                    // The member may be refusing precisely because an earlier attempt succeeded.
                    RequestEnd::Refused(_) if unknown.is_some() && !is_final_refusal(&body) => {}
                    RequestEnd::Refused(_) => return Err(refusal(address, status, &body)),
                    RequestEnd::Unknown(why) => unknown = Some(ClientError::Unknown(why)),
                    RequestEnd::NotAccepted(why) => {
                        let why = format!("{address}: {why}");
                        not_accepted = not_accepted.or(Some(ClientError::Refused(why)));
                    }
                },
                Err(HttpError::NotSent(why)) => errors.push(why),
                Err(HttpError::NoAnswer(why)) => {
                    let why = format!("{why}; the request may or may not have been executed");
                    unknown = Some(ClientError::Unknown(why));
                }
            }
            if unknown.is_some() && !request.may_repeat {
                break;
            }
        }
        Err(unknown.or(not_accepted).unwrap_or_else(|| no_response(&errors)))
    }

    /// Sends a request to one member. If there are other members to try, `/liveness` is probed
    /// first. A frozen process still accepts connections, so without the probe we would wait for
    /// the full request timeout.
    async fn send(
        &self,
        endpoint: &Endpoint,
        tls: Option<&TlsConnector>,
        request: HttpRequest<'_>,
        timeout: Duration,
    ) -> Result<HttpResponse, HttpError> {
        let tls = if endpoint.tls { tls } else { None };
        if self.endpoints.len() > 1 {
            let liveness = HttpRequest::get("/liveness");
            let alive = liveness.send(&endpoint.address, tls, LIVENESS_TIMEOUT).await;
            alive.map_err(|why| HttpError::NotSent(why.to_string()))?;
        }
        request.send(&endpoint.address, tls, timeout).await
    }

    /// The TLS configuration; `None` if no endpoint uses TLS.
    fn tls(&self) -> Result<Option<TlsConnector>, ClientError> {
        let ApiArgs { ca, cert, key, .. } = &self.args;
        if cert.is_some() != key.is_some() {
            let why = "--cert and --key must be used together";
            return Err(ClientError::Usage(why.into()));
        }
        let Some(endpoint) = self.endpoints.iter().find(|endpoint| endpoint.tls) else {
            return Ok(None);
        };
        let config = match (&self.in_memory, ca) {
            (Some([ca, cert, key]), _) => client_config_for_any_member(ca, Some((cert, key))),
            (None, Some(ca)) => {
                let own = cert.iter().chain(key).map(|file| Pem::read(file));
                own.collect::<Result<Vec<_>, TlsError>>().and_then(|own| {
                    client_config_for_any_member(&Pem::read(ca)?, own.first().zip(own.last()))
                })
            }
            (None, None) => {
                return Err(ClientError::Usage(format!(
                    "https://{} requires the cluster's CA certificate; specify it with --ca ca.crt",
                    endpoint.address
                )));
            }
        };
        let config = config.map_err(|why| ClientError::Usage(why.to_string()))?;
        Ok(Some(TlsConnector::from(Arc::new(config))))
    }

    fn token(&self) -> Result<Option<String>, ClientError> {
        let read = |path: &PathBuf| read_token(path).map_err(|e| ClientError::Usage(e.to_string()));
        self.args.token_file.as_ref().map(read).transpose()
    }
}

/// Identifies the caller as `user@host`. Under `sudo`, this is the user who invoked `sudo`.
fn sender() -> String {
    let variables = ["SUDO_USER", "USER", "LOGNAME"];
    let user = variables.into_iter().find_map(|name| std::env::var(name).ok());
    let user = user.filter(|user| user.chars().all(|letter| letter.is_ascii_graphic()));
    let user = user.unwrap_or_else(|| format!("user {}", rustix::process::getuid().as_raw()));
    format!("{user}@{}", rustix::system::uname().nodename().to_string_lossy())
}

/// Parses an address, accepting URLs such as `http://host:8008/` as well as `host:port`.
fn endpoint(address: &str) -> Endpoint {
    let address = address.trim().trim_end_matches('/');
    let secure = address.strip_prefix("https://");
    let address = secure.or(address.strip_prefix("http://")).unwrap_or(address);
    Endpoint { address: address.to_owned(), tls: secure.is_some() }
}

fn parsed<T>(address: &str, read: serde_json::Result<T>) -> Result<T, ClientError> {
    read.map_err(|why| {
        ClientError::Refused(format!(
            "could not parse the response from {address} ({why}); it may be running a different \
             version of pg_replica"
        ))
    })
}

/// Whether the response came from a member that cannot reach the Raft leader.
fn is_isolated(page: &Value) -> bool {
    page["raft_leader_unreachable"].is_string()
        || page.get("raft_leader").is_some_and(Value::is_null)
}

fn no_response(errors: &[String]) -> ClientError {
    let errors = errors.join("; ");
    ClientError::Unreachable(format!(
        "no member responded ({errors}); use --api HOST:PORT to specify a running member"
    ))
}

fn refusal(address: &str, status: u16, body: &[u8]) -> ClientError {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    let why = match response.get("error").and_then(Value::as_str) {
        Some(why) => why.to_owned(),
        None => format!(
            "{address} returned HTTP status {status}; check that this is pg_replica's API port"
        ),
    };
    match status {
        504 => ClientError::Unknown(why),
        428 => ClientError::Unconfirmed(why),
        401 => ClientError::Refused(format!("{why}; use --cert and --key, or --token-file")),
        _ => ClientError::Refused(why),
    }
}
